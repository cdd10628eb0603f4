//! The limits of background work.

use super::Admin;
use crate::api::{Rates, RatesUpdate};
use crate::error::Error;

impl Admin {
    /// Returns the limits of background work on each member.
    ///
    /// # Errors
    /// Like [`Admin::ring`]. A node before 0.6.0 responds with 404.
    pub async fn rates(&self) -> Result<Rates, Error> {
        self.get("/rates".to_owned()).await?.json("rate limits")
    }

    /// Changes limits on all members, including later ones.
    ///
    /// # Errors
    /// Like [`Admin::rates`], and if a name or value is invalid or the upgrade is not finalized.
    pub async fn update_rates(&self, update: &RatesUpdate) -> Result<(), Error> {
        self.post("/rates", update).await.map(drop)
    }
}
