//! Operator tools and deployment files.

mod bench;
mod build;
mod cloud;
mod compose;
mod data;
mod demo;
mod kubernetes;
mod machines;
mod manual;
mod packaging;
mod shell;
