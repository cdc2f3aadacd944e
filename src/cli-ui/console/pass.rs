//! Who may use a console: whoever has its one-time key, and from then on the token that was given for it. Pure but for the dice.
//!
//! The token goes in a header, never in a cookie: no other site can use it, and neither can other users of this machine.

use parking_lot::Mutex;

/// Of a key and of a token.
const RANDOM_BYTES: usize = 32;

/// What opens one console.
pub struct Pass {
    key: String,
    /// The word of who has used the key.
    visitor: Mutex<Option<String>>,
    token: String,
}

impl Pass {
    /// A new one, and its key.
    pub fn create() -> (Self, String) {
        let key = random();
        (Self { key: key.clone(), visitor: Mutex::new(None), token: random() }, key)
    }

    /// The token, for who shows the key first. The answer may be lost, so he gets it again by the word that he said then, which nobody else knows.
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

    /// By the value of an `Authorization` header.
    pub fn admits(&self, authorization: &str) -> bool {
        let token = authorization.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        token.is_some_and(|(_, token)| same(&self.token, token.trim()))
    }
}

/// Takes as long for one wrong letter as for all.
fn same(a: &str, b: &str) -> bool {
    a.len() == b.len() && a.bytes().zip(b.bytes()).fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
}

fn random() -> String {
    let mut raw = [0; RANDOM_BYTES];
    rand::RngCore::fill_bytes(&mut rand::rng(), &mut raw);
    raw.iter().map(|b| format!("{b:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_opens_once_and_only_its_token_counts_then() {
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
