//! Nodes with real side services: Redis, RabbitMQ, Nginx and Prometheus.

mod cache;
mod metrics;
mod nginx;
mod platform;
mod queue;
mod resp;
