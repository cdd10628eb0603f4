//! The programs that the clients of `bank` run on accounts and counters.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use torc_protocol::io::program::{
    Draft, Function, KeyUse, Need, Program, ProgramLimits, ProgramOutput,
};
use torc_protocol::register::Expiry;

use super::bank::OPENING_BALANCE;

/// The new number of a client's counter; `None` if its transfer would overdraw an account.
pub(super) struct Counted(pub(super) Option<i64>);

/// The balances of all accounts.
pub(super) struct Balances(pub(super) Vec<i64>);

fn program(
    keys: impl IntoIterator<Item = Bytes>,
    writes: bool,
    function: Function,
) -> Arc<Program> {
    let need = Need::Value;
    let keys: BTreeMap<_, _> = keys
        .into_iter()
        .map(|key| (key, KeyUse { need, writes }))
        .collect();
    Arc::new(Program {
        steps: keys.len(),
        keys,
        bytes: 0,
        value_bytes_max: 32,
        limits: ProgramLimits::SHARED,
        is_long: false,
        encode: None,
        function,
    })
}

fn require(draft: &mut Draft, key: &Bytes, writes: bool) {
    let need = Need::Value;
    draft.require(key, KeyUse { need, writes });
}

fn number(draft: &Draft, key: &Bytes, if_absent: i64) -> i64 {
    let parse = |text| {
        String::from_utf8_lossy(text)
            .parse()
            .expect("clients write only numbers")
    };
    draft
        .get(key)
        .map_or(if_absent, |entry| parse(&entry.value))
}

fn add(draft: &mut Draft, key: &Bytes, if_absent: i64, by: i64) -> i64 {
    let sum = number(draft, key, if_absent) + by;
    if sum == if_absent {
        draft.delete(key);
    } else {
        // Operators may give the bucket a TTL.
        let put = draft.put(key, sum.to_string().into(), Expiry::At(0));
        put.expect("a number fits");
    }
    sum
}

pub(super) fn audit(accounts: Vec<Bytes>) -> Arc<Program> {
    // It finds its last account only while it runs.
    let keys = accounts[..accounts.len().max(2) - 1].to_vec();
    let function = move |draft: &mut Draft| {
        for key in &accounts {
            require(draft, key, false);
        }
        let balances = accounts
            .iter()
            .map(|key| number(draft, key, OPENING_BALANCE));
        Ok(ProgramOutput::new(Balances(balances.collect())))
    };
    program(keys, false, Box::new(function))
}

pub(super) fn count(counter: Bytes) -> Arc<Program> {
    let keys = [counter.clone()];
    let function = move |draft: &mut Draft| {
        Ok(ProgramOutput::new(Counted(Some(add(
            draft, &counter, 0, 1,
        )))))
    };
    program(keys, true, Box::new(function))
}

/// Returns a program on one key, which has two bytes for each client's number of tickets.
pub(super) fn take_ticket(tally: Bytes, client: usize) -> Arc<Program> {
    let keys = [tally.clone()];
    let function = move |draft: &mut Draft| {
        let mut all = draft
            .get(&tally)
            .map_or(vec![0; 32], |it| it.value.to_vec());
        let own = &mut all.as_chunks_mut().0[client];
        let count = u16::from_le_bytes(*own) + 1;
        *own = count.to_le_bytes();
        draft
            .put(&tally, all.into(), Expiry::At(0))
            .expect("it fits");
        Ok(ProgramOutput::new(i64::from(count)))
    };
    program(keys, true, Box::new(function))
}

/// Returns a transfer that writes before it tests the balance, and so relies on being undone. Half of them do not declare
/// their target.
pub(super) fn transfer(from: Bytes, to: Bytes, counter: Bytes) -> Arc<Program> {
    let mut keys = vec![from.clone(), counter.clone()];
    keys.extend((from < to).then(|| to.clone()));
    let function = move |draft: &mut Draft| {
        require(draft, &to, true);
        add(draft, &to, OPENING_BALANCE, 1);
        if add(draft, &from, OPENING_BALANCE, -1) < 0 {
            return Err(ProgramOutput::new(Counted(None)));
        }
        Ok(ProgramOutput::new(Counted(Some(add(
            draft, &counter, 0, 1,
        )))))
    };
    program(keys, true, Box::new(function))
}
