//! Access control of the local console: a one-time key is exchanged for a bearer token.
//!
//! The token is sent in a header and never in a cookie, so neither other sites nor other local users can use it.

use parking_lot::Mutex;

/// Length of a key and of a token.
const RANDOM_BYTES: usize = 32;

/// The key and token of one console.
pub struct Pass {
    key: String,
    /// The nonce of the browser that used the key.
    visitor: Mutex<Option<String>>,
    token: String,
}

impl Pass {
    /// Creates a new pass, and returns it with its key.
    pub fn create() -> (Self, String) {
        let key = random();
        (Self { key: key.clone(), visitor: Mutex::new(None), token: random() }, key)
    }

    /// Returns the token to the first caller that presents the key. In case the response is lost, it can retry with the
    /// same secret nonce (`word`).
    pub fn exchange(&self, shown: &str, word: &str) -> Option<&str> {
        if !same(&self.key, shown) {
            return None;
        }
        let mut visitor = self.visitor.lock();
        let is_first = visitor.is_none();
        let first = visitor.get_or_insert_with(|| word.to_owned());
        let may = is_first || (!word.is_empty() && same(first, word));
        may.then_some(self.token.as_str())
    }

    /// Returns whether an `Authorization` header carries the token.
    pub fn admits(&self, authorization: &str) -> bool {
        let token = authorization.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        token.is_some_and(|(_, token)| same(&self.token, token.trim()))
    }
}

/// Compares in constant time.
fn same(a: &str, b: &str) -> bool {
    a.len() == b.len() && a.bytes().zip(b.bytes()).fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
}

fn random() -> String {
    let mut raw = [0_u8; RANDOM_BYTES];
    rand::fill(&mut raw[..]);
    hex::encode(raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_key_works_once_and_then_only_its_token_is_valid() {
        let (pass, key) = Pass::create();
        assert_eq!(pass.exchange("guessed", "a"), None);
        assert!(!pass.admits(&format!("Bearer {key}")), "the key is no token");
        let token = pass.exchange(&key, "a").expect("the first").to_owned();
        assert_eq!(pass.exchange(&key, "a"), Some(token.as_str()), "the answer was lost");
        for other in ["b", ""] {
            assert_eq!(pass.exchange(&key, other), None, "somebody who reads it later");
        }
        assert!(pass.admits(&format!("Bearer {token}")) && pass.admits(&format!("bearer {token} ")));
        for wrong in ["", "Bearer", "Bearer ", &token, &format!("Basic {token}"), &format!("Bearer {token}0")] {
            assert!(!pass.admits(wrong), "{wrong}");
        }
        let (pass, key) = Pass::create();
        assert!(pass.exchange(&key, "").is_some() && pass.exchange(&key, "").is_none(), "without a word, just once");
    }
}
