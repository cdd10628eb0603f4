//! The manual: its commands run, its references resolve, and its generated pages are current.

mod coverage;
mod diagrams;
mod guides;
mod links;
mod quickstart;
mod reference;
mod setup;
mod site;

pub(crate) use guides::{TOUR, TUTORIAL, tutorials};
