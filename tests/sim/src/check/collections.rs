//! A plain model of lists, hashes, sets and sorted sets, and the check of a history against it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Invariant, Violation};

/// A command with its arguments, or a reply with its arrays flattened.
pub(crate) type Words = Vec<String>;

/// What a client knows about its command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Unknown,
    NoEffect,
    Replied(Words),
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) command: Words,
    pub(crate) writes: bool,
    pub(crate) outcome: Outcome,
    /// The number of calls that had begun when it ended. A call's index is the number that had when it began.
    pub(crate) ended: usize,
}

/// By key: the elements of a list, or names with their values or scores.
#[derive(Clone, Default)]
struct Model(BTreeMap<String, Vec<(String, String)>>);

impl Model {
    fn apply(&mut self, command: &[String]) -> Words {
        let (name, key, args) = (&*command[0], &command[1], &command[2..]);
        let number = |at: usize| args[at].parse::<usize>().expect("a count");
        let count = |count: usize| vec![count.to_string()];
        let plain = || args.iter().map(|it| (it.clone(), String::new()));
        let mut items = self.0.remove(key).unwrap_or_default();
        let before = items.len();
        let reply = match name {
            "RPUSH" | "LPUSH" => {
                for item in plain() {
                    items.insert(if name == "RPUSH" { items.len() } else { 0 }, item);
                }
                count(items.len())
            }
            "HSET" | "ZADD" | "SADD" => {
                let mut map = BTreeMap::from_iter(items);
                let pairs = args.chunks(2).map(|it| (it[0].clone(), it[1].clone()));
                match name {
                    "HSET" => map.extend(pairs),
                    "ZADD" => map.extend(pairs.map(|(score, member)| (member, score))),
                    _ => map.extend(plain()),
                }
                items = Vec::from_iter(map);
                // All scores have the same number of digits.
                items.sort_by(|a, b| a.1.cmp(&b.1));
                count(items.len() - before)
            }
            "HDEL" | "SREM" | "ZREM" => {
                items.retain(|(name, _)| !args.contains(name));
                count(before - items.len())
            }
            "LPOP" | "ZPOPMIN" => flat(items.drain(..number(0).min(before))),
            "LTRIM" => {
                items.truncate(number(1) + 1);
                items.drain(..number(0).min(items.len()));
                vec!["OK".to_owned()]
            }
            "RPOPLPUSH" => {
                let moved = items.pop();
                let target = self.0.entry(args[0].clone()).or_default();
                target.splice(0..0, moved.clone());
                flat(moved)
            }
            "DEL" => count(std::mem::take(&mut items).len().min(1)),
            "RENAME" if before == 0 => vec!["error".to_owned()],
            "RENAME" => {
                self.0.insert(args[0].clone(), std::mem::take(&mut items));
                vec!["OK".to_owned()]
            }
            "COPY" if before == 0 => count(0),
            "COPY" => {
                self.0.insert(args[0].clone(), items.clone());
                count(1)
            }
            "LRANGE" | "ZRANGE" | "HGETALL" | "SMEMBERS" => flat(items.clone()),
            _ => panic!("no model of {name}"),
        };
        self.0.insert(key.clone(), items);
        reply
    }
}

fn flat(items: impl IntoIterator<Item = (String, String)>) -> Words {
    let words = items.into_iter().flat_map(<[_; 2]>::from);
    words.filter(|word| !word.is_empty()).collect()
}

/// Compares two replies. Hashes and sets have no order.
fn is_same(command: &[String], a: &[String], b: &[String]) -> bool {
    let width = match &*command[0] {
        "HGETALL" => 2,
        "SMEMBERS" => 1,
        _ => return a == b,
    };
    let [left, right] = [a, b].map(|it| it.chunks(width).collect::<BTreeSet<_>>());
    a.len() == b.len() && left == right
}

/// Checks that the calls took effect one at a time, each between its start and its end. `order` has the indexes of the
/// writes that took effect.
pub(crate) fn history(calls: &[Call], order: &[usize]) -> Result<(), Violation> {
    let fail = |index: usize, what: &str| {
        let what = format!("call {index} {what}: {:?}", calls[index]);
        Err(Violation::new(Invariant::Collections, what))
    };
    // The model after each number of writes, and that number for each call.
    let (mut states, mut places) = (vec![Model::default()], BTreeMap::new());
    for &index in order {
        let (call, mut model) = (&calls[index], states[states.len() - 1].clone());
        let expected = model.apply(&call.command);
        match &call.outcome {
            _ if places.insert(index, states.len()).is_some() => return fail(index, "ran twice"),
            Outcome::NoEffect => return fail(index, "took effect"),
            Outcome::Replied(reply) if *reply != expected => {
                return fail(index, &format!("should return {expected:?}"));
            }
            _ => states.push(model),
        }
    }
    for (index, call) in calls.iter().enumerate() {
        let Outcome::Replied(reply) = &call.outcome else {
            continue;
        };
        let earlier = places.iter().filter(|(it, _)| calls[**it].ended <= index);
        let first = earlier.map(|(_, &place)| place).max().unwrap_or(0);
        let last = order.iter().take_while(|&&it| it < call.ended).count();
        let fits = |place: &usize| {
            if call.writes {
                return *place > first && places.get(&index) == Some(place);
            }
            is_same(
                &call.command,
                reply,
                &states[*place].clone().apply(&call.command),
            )
        };
        let Some(place) = (first..=last).find(fits) else {
            return fail(
                index,
                &format!("fits after none of the writes {first} to {last}"),
            );
        };
        places.insert(index, place);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(command: &str, reply: &str, ended: usize) -> Call {
        let words = |text: &str| text.split_whitespace().map(String::from).collect();
        Call {
            command: words(command),
            writes: !command.starts_with("LRANGE"),
            outcome: Outcome::Replied(words(reply)),
            ended,
        }
    }

    #[test]
    fn a_read_may_miss_only_a_concurrent_write() {
        let check = |ended, read| {
            history(
                &[call("RPUSH k a", "1", ended), call("LRANGE k", read, 2)],
                &[0],
            )
            .is_ok()
        };
        assert!(check(1, "a") && check(2, "a") && check(2, ""));
        assert!(!check(1, "") && !check(2, "b"));
    }

    #[test]
    fn lost_repeated_reordered_and_refused_writes_are_found() {
        let mut calls = [call("SADD k a", "1", 1), call("SADD k b", "1", 2)];
        assert!(history(&calls, &[0, 1]).is_ok());
        for order in [&[0][..], &[0, 1, 1], &[1, 0]] {
            assert!(history(&calls, order).is_err(), "{order:?}");
        }
        calls[1].outcome = Outcome::NoEffect;
        assert!(history(&calls, &[0]).is_ok() && history(&calls, &[0, 1]).is_err());
    }
}
