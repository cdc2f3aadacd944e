//! Encrypts files with a passphrase.
//!
//! ```text
//! PHXSEAL1 │ rounds (4 bytes) │ salt (16) │ encrypted chunks of 64 KiB (the last may be shorter), each followed by a
//! 16-byte tag
//! ```
//! The key is derived with PBKDF2-HMAC-SHA256 (RFC 8018), and chunks are encrypted with ChaCha20-Poly1305 (RFC 8439). A
//! chunk's nonce is its index plus a last-chunk flag, as in STREAM (Hoang, Reyhanitabar, Rogaway, Vizár 2015), so no
//! chunk can be dropped, moved or repeated. The header is authenticated with each chunk. The random salt gives every
//! file its own key.
//!
//! Must never output an unauthenticated chunk. All functions block. Used for backups.

use std::io::{self, Read, Write};
use std::num::NonZeroU32;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::pbkdf2;

const MAGIC: &[u8; 8] = b"PHXSEAL1";
const SALT_BYTES: usize = 16;
const HEAD_BYTES: usize = MAGIC.len() + 4 + SALT_BYTES;
const PIECE_BYTES: usize = 64 * 1024;
const TAG_BYTES: usize = 16;
const KEY_BYTES: usize = 32;
/// OWASP's recommendation for PBKDF2-HMAC-SHA256.
const ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).expect("not zero");
/// Limits the CPU time that a crafted file can consume.
const ROUNDS_MAX: u32 = 10_000_000;

/// Whether a file that starts with these bytes is encrypted.
pub fn is_sealed(begin: &[u8]) -> bool {
    begin.starts_with(MAGIC)
}

/// Encrypts everything in `from`.
///
/// # Errors
/// Reading, writing or the system's random number generator fails.
pub fn seal(from: impl Read, to: impl Write, passphrase: &[u8]) -> io::Result<()> {
    seal_by(from, to, passphrase, ROUNDS)
}

fn seal_by(mut from: impl Read, mut to: impl Write, passphrase: &[u8], rounds: NonZeroU32) -> io::Result<()> {
    let salt: [u8; SALT_BYTES] = rand::random();
    let head = [&MAGIC[..], &rounds.get().to_be_bytes(), &salt].concat();
    let key = key(passphrase, &salt, rounds)?;
    to.write_all(&head)?;
    let mut piece = take(&mut from, PIECE_BYTES)?;
    for number in 0.. {
        let next = take(&mut from, PIECE_BYTES)?;
        let nonce = nonce(number, next.is_empty());
        let sealed = key.seal_in_place_append_tag(nonce, Aad::from(&head), &mut piece);
        sealed.map_err(|_| io::Error::other("the file cannot be encrypted"))?;
        to.write_all(&piece)?;
        if next.is_empty() {
            break;
        }
        piece = next;
    }
    to.flush()
}

/// Decrypts the output of [`seal`]. After an error, discard anything that was written.
///
/// # Errors
/// The passphrase is wrong, the file is damaged or truncated, or reading or writing fails.
pub fn open(mut from: impl Read, mut to: impl Write, passphrase: &[u8]) -> io::Result<()> {
    let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    let head = take(&mut from, HEAD_BYTES)?;
    let (Some(rounds), true) = (head.get(MAGIC.len()..MAGIC.len() + 4), head.len() == HEAD_BYTES && is_sealed(&head))
    else {
        return Err(invalid("it was not encrypted with a passphrase, or is damaged"));
    };
    let rounds = rounds.iter().fold(0, |rounds, byte| (rounds << 8) | u32::from(*byte));
    let rounds = NonZeroU32::new(rounds).filter(|rounds| rounds.get() <= ROUNDS_MAX);
    let rounds = rounds.ok_or_else(|| invalid("it is damaged"))?;
    let key = key(passphrase, &head[MAGIC.len() + 4..], rounds)?;
    let mut piece = take(&mut from, PIECE_BYTES + TAG_BYTES)?;
    for number in 0.. {
        let next = take(&mut from, PIECE_BYTES + TAG_BYTES)?;
        let opened = key.open_in_place(nonce(number, next.is_empty()), Aad::from(&head), &mut piece);
        let opened = opened.map_err(|_| match number {
            0 => invalid("the passphrase is wrong, or the file is damaged"),
            _ => invalid("it is damaged or truncated"),
        })?;
        to.write_all(opened)?;
        if next.is_empty() {
            break;
        }
        piece = next;
    }
    to.flush()
}

fn key(passphrase: &[u8], salt: &[u8], rounds: NonZeroU32) -> io::Result<LessSafeKey> {
    let mut key = [0; KEY_BYTES];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, passphrase, &mut key);
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key).map_err(|_| io::Error::other("the key has a wrong length"))?;
    Ok(LessSafeKey::new(key))
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut nonce = [0; ring::aead::NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_be_bytes());
    nonce[8] = u8::from(is_last);
    Nonce::assume_unique_for_key(nonce)
}

/// Reads `bytes` bytes, or fewer at the end of the input.
fn take(from: &mut impl Read, bytes: usize) -> io::Result<Vec<u8>> {
    let mut taken = Vec::new();
    from.take(bytes as u64).read_to_end(&mut taken)?;
    Ok(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(text: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        seal_by(text, &mut sealed, b"secret", NonZeroU32::MIN).expect("sealed");
        sealed
    }

    fn opened(sealed: &[u8], passphrase: &str) -> Result<Vec<u8>, String> {
        let mut text = Vec::new();
        open(sealed, &mut text, passphrase.as_bytes()).map(|()| text).map_err(|error| error.to_string())
    }

    #[test]
    fn sealed_data_opens_only_with_its_passphrase() {
        for length in [0, 1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES] {
            let text: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let sealed = sealed(&text);
            assert!(is_sealed(&sealed) && !is_sealed(&text));
            assert_eq!(opened(&sealed, "secret").as_ref(), Ok(&text), "{length} bytes");
            assert!(opened(&sealed, "Secret").expect_err("another").contains("the passphrase is wrong"));
            assert!(sealed.windows(8).all(|bytes| bytes != [0, 1, 2, 3, 4, 5, 6, 7]), "nothing can be read");
        }
        assert!(sealed(b"x") != sealed(b"x"), "nobody sees that two are the same");
    }

    #[test]
    fn chunks_cannot_be_modified_reordered_or_dropped() {
        let whole = sealed(&vec![7; 3 * PIECE_BYTES]);
        let piece = PIECE_BYTES + TAG_BYTES;
        let at = |number: usize| HEAD_BYTES + number * piece;
        let changed = |change: &dyn Fn(&mut Vec<u8>)| {
            let mut bytes = whole.clone();
            change(&mut bytes);
            opened(&bytes, "secret")
        };
        assert!(changed(&|_| ()).is_ok());
        type Change<'a> = &'a dyn Fn(&mut Vec<u8>);
        let changes: [Change<'_>; 8] = [
            &|bytes| bytes[at(1) + 5] ^= 1,
            &|bytes| bytes[MAGIC.len() + 4] ^= 1,
            &|bytes| bytes[MAGIC.len()..MAGIC.len() + 4].fill(0xff),
            &|bytes| bytes.truncate(at(2)),
            &|bytes| bytes.truncate(at(2) + 100),
            &|bytes| bytes.truncate(10),
            &|bytes| drop(bytes.drain(at(1)..at(2))),
            &|bytes| bytes.extend_from_within(at(2)..),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert!(changed(change).is_err(), "change {number}");
        }
    }
}
