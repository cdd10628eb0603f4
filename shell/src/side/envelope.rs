//! The AMQP headers of a queued write. They are not signed, and only steer its retries.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};

use super::worker::MEDIA_TYPE;

/// A header, because an id may exceed AMQP's 255-byte limit for message ids.
pub(super) const WRITE_ID: &str = "x-torc-write";
const EXPIRES: &str = "x-torc-expires-ms";
const DUE: &str = "x-torc-due-ms";
const REFUSALS: &str = "x-torc-refusals";

/// The headers of a queued write. Times are milliseconds since 1970, and a missing number is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Envelope {
    /// The id under which `/writes/{id}` reports the write.
    pub(super) id: Option<String>,
    /// The end of its `queue.lifetime`.
    pub(super) expires_ms: u64,
    /// The earliest time for the next attempt.
    pub(super) due_ms: u64,
    /// Attempts that a node refused.
    pub(super) refusals: u64,
}

impl Envelope {
    pub(super) fn of(properties: &BasicProperties) -> Self {
        let number = |name| header(properties, name).and_then(|text| text.parse().ok());
        Self {
            id: header(properties, WRITE_ID),
            expires_ms: number(EXPIRES).unwrap_or(0),
            due_ms: number(DUE).unwrap_or(0),
            refusals: number(REFUSALS).unwrap_or(0),
        }
    }

    /// Returns the properties of a persistent message. The headers that a broker added are not among them.
    pub(super) fn properties(&self) -> BasicProperties {
        let numbers = [
            (EXPIRES, self.expires_ms),
            (DUE, self.due_ms),
            (REFUSALS, self.refusals),
        ];
        let numbers = numbers.into_iter().filter(|(_, number)| *number > 0);
        let numbers = numbers.map(|(name, number)| (name, number.to_string()));
        let mut headers = FieldTable::default();
        for (name, text) in numbers.chain(self.id.clone().map(|id| (WRITE_ID, id))) {
            headers.insert(name.into(), AMQPValue::LongString(text.into()));
        }
        BasicProperties::default()
            .with_delivery_mode(super::broker::PERSISTENT)
            .with_content_type(MEDIA_TYPE.into())
            .with_headers(headers)
    }
}

/// Returns a header whose value is text.
pub(super) fn header(properties: &BasicProperties, name: &str) -> Option<String> {
    match properties.headers().as_ref()?.inner().get(name)? {
        AMQPValue::LongString(text) => Some(text.to_string()),
        _ => None,
    }
}

/// Returns the time `delay` from now, in milliseconds since 1970.
pub(super) fn time_after(delay: Duration) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    (now.unwrap_or_default() + delay).as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip_and_are_optional() {
        let envelope = Envelope {
            id: Some("id".to_owned()),
            expires_ms: 3,
            due_ms: 2,
            refusals: 1,
        };
        assert_eq!(Envelope::of(&envelope.properties()), envelope);
        let none = BasicProperties::default();
        assert_eq!(Envelope::of(&none), Envelope::default());
    }
}
