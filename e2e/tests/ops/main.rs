//! Operator tools and deployment files.

mod bench;
mod cloud;
mod compose;
mod data;
mod demo;
mod kubernetes;
mod packaging;
mod setup_guide;
mod shell;
