//! Encrypts the change stream cursors of limited tokens. A cursor's log positions count the writes of all clients.
//!
//! Format before URL-safe base64 without padding:
//!
//! ```text
//! format u8 = 3   salt [u8; 16]   the plain cursor's bytes, with ChaCha20-Poly1305   tag [u8; 16]
//! ```
//!
//! The salt is random, so that a consumer cannot even tell whether the positions have changed.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use torc_protocol::io::stream::{ChangeCursor, CursorError};
use torc_ring::{Feature, Secret};

use super::OpenBucket;
use crate::service::auth::Caller;

const FORMAT: u8 = 3;
const SALT_LEN: usize = 16;
const KEY_PURPOSE: &str = "torc change stream cursor 1";

impl OpenBucket {
    /// Returns a cursor as the caller may see it.
    pub fn encode_cursor(&self, caller: &Caller, cursor: &ChangeCursor) -> String {
        let (config, text) = (&self.view.config, cursor.encode());
        if caller.is_scoped() && config.supports(Feature::SealedCursors) {
            return seal(config.signing_secret(), &text);
        }
        text
    }

    /// Parses a cursor, whichever caller it was issued to.
    pub fn decode_cursor(&self, text: &str) -> Result<ChangeCursor, CursorError> {
        let config = &self.view.config;
        let plain = config
            .verify_signed(|secret| open(secret, text).ok_or(()))
            .ok();
        ChangeCursor::decode(plain.as_deref().unwrap_or(text))
    }
}

/// Returns a key that is used for one cursor only, and so with a fixed nonce.
fn cipher(secret: &Secret, salt: &[u8; SALT_LEN]) -> (LessSafeKey, Nonce) {
    let key = blake3::keyed_hash(&blake3::derive_key(KEY_PURPOSE, &secret.0), salt);
    let key = UnboundKey::new(&CHACHA20_POLY1305, key.as_bytes()).expect("the key has 32 bytes");
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
}

fn seal(secret: &Secret, text: &str) -> String {
    let mut bytes = URL_SAFE_NO_PAD.decode(text).expect("a cursor is base64");
    let salt = rand::random();
    let (key, nonce) = cipher(secret, &salt);
    let sealed = key.seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes);
    sealed.expect("a cursor is short");
    URL_SAFE_NO_PAD.encode([&[FORMAT][..], &salt, &bytes].concat())
}

/// Returns `None` unless the text was sealed with this secret.
fn open(secret: &Secret, text: &str) -> Option<String> {
    let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let [FORMAT, rest @ ..] = &mut bytes[..] else {
        return None;
    };
    let (salt, sealed) = rest.split_first_chunk_mut()?;
    let (key, nonce) = cipher(secret, salt);
    let plain = key.open_in_place(nonce, Aad::empty(), sealed).ok()?;
    Some(URL_SAFE_NO_PAD.encode(plain))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_an_intact_cursor_of_this_cluster_opens(plain: Vec<u8>, flipped: prop::sample::Index) {
            let (secret, text) = (Secret([1; 32]), URL_SAFE_NO_PAD.encode(&plain));
            let sealed = seal(&secret, &text);
            prop_assert_ne!(&sealed, &seal(&secret, &text));
            prop_assert_eq!(open(&secret, &text), None);
            prop_assert_eq!(open(&secret, &sealed), Some(text));
            prop_assert_eq!(open(&Secret([2; 32]), &sealed), None);
            let mut bytes = URL_SAFE_NO_PAD.decode(&sealed).unwrap();
            let at = flipped.index(bytes.len());
            prop_assert_eq!(open(&secret, &URL_SAFE_NO_PAD.encode(&bytes[..at])), None);
            bytes[at] ^= 1;
            prop_assert_eq!(open(&secret, &URL_SAFE_NO_PAD.encode(bytes)), None);
        }
    }
}
