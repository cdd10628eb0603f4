//! The manual: its commands run, its references resolve, and its generated pages are current.

mod coverage;
mod guides;
mod links;
mod reference;
mod setup;
