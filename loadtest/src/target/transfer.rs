//! Transfers between two accounts: one transaction reads both, and a second writes both if neither has changed.

use std::time::Instant;

use super::{Connection, Failure, Wire};
use crate::workload::OPENING_BALANCE;

/// An account as it was read.
#[derive(Debug)]
pub(super) struct Account<V> {
    pub(super) balance: i64,
    /// The ETag or revision; `None` if the account is missing.
    pub(super) version: Option<V>,
}

impl<V> Account<V> {
    /// A missing account has the opening balance.
    pub(super) fn missing() -> Self {
        Self {
            balance: OPENING_BALANCE,
            version: None,
        }
    }

    pub(super) fn parse(value: &[u8], version: V) -> Result<Self, Failure> {
        let balance = str::from_utf8(value).ok().and_then(|it| it.parse().ok());
        Ok(Self {
            balance: balance.ok_or(Failure::Malformed)?,
            version: Some(version),
        })
    }
}

/// A store with transactions.
pub(super) trait Bank {
    type Version;

    /// Reads the accounts at one moment.
    async fn read(&mut self, keys: [&str; 2]) -> Result<Vec<Account<Self::Version>>, Failure>;

    /// Writes the balances if all versions are current. Returns whether they were.
    async fn write(
        &mut self,
        keys: [&str; 2],
        accounts: &[Account<Self::Version>],
    ) -> Result<bool, Failure>;
}

impl Connection {
    /// Moves 1 from the first account to the second, unless the first is empty. Returns whether one was missing.
    pub(crate) async fn transfer(&mut self, keys: [&str; 2]) -> Result<bool, Failure> {
        let until = Instant::now() + self.deadline;
        match &mut self.wire {
            Wire::Torc(bank) => transfer(bank, keys, until).await,
            Wire::Client(bank) => transfer(bank, keys, until).await,
            Wire::Etcd(bank) => transfer(bank, keys, until).await,
            Wire::EtcdGrpc(bank) => transfer(bank, keys, until).await,
            Wire::Redis(_) => Err(Failure::Refused),
        }
    }
}

async fn transfer(bank: &mut impl Bank, keys: [&str; 2], until: Instant) -> Result<bool, Failure> {
    while Instant::now() < until {
        let mut accounts = bank.read(keys).await?;
        let [from, to] = &mut accounts[..] else {
            return Err(Failure::Malformed);
        };
        let is_missing = from.version.is_none() || to.version.is_none();
        let amount = from.balance.clamp(0, 1);
        from.balance -= amount;
        to.balance = to.balance.checked_add(amount).ok_or(Failure::Malformed)?;
        if bank.write(keys, &accounts).await? {
            return Ok(is_missing);
        }
    }
    Err(Failure::Timeout)
}
