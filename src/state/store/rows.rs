//! The encoding of the log's entries, vote and positions: MessagePack followed by a checksum.
//!
//! The checksum is verified on every read from disk. Earlier versions write none and ignore trailing bytes, so the
//! formats are compatible in both directions.

use std::io;

use ring::digest::{SHA256, digest};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

/// The length of the truncated SHA-256. It is not a power of two, so that a single bit flip in a length field
/// cannot extend the value to cover exactly the checksum.
const CHECKSUM_BYTES: usize = 11;
/// The initial capacity for positions and votes.
const ROW_BYTES_MIN: usize = 128;

pub fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    encode_sized(value, 0)
}

/// Like [`encode`], with a size hint that avoids reallocations.
pub fn encode_sized(value: &impl Serialize, bytes: usize) -> io::Result<Vec<u8>> {
    let mut row = Vec::with_capacity(ROW_BYTES_MIN.max(bytes + CHECKSUM_BYTES));
    rmp_serde::encode::write(&mut row, value).map_err(io::Error::other)?;
    let sum = digest(&SHA256, &row);
    row.extend_from_slice(&sum.as_ref()[..CHECKSUM_BYTES]);
    Ok(row)
}

/// # Errors
/// The row is damaged.
pub fn decode<T: DeserializeOwned>(row: &[u8]) -> io::Result<T> {
    read(value_in(row)?)
}

/// Like [`decode`], for rows that always have a checksum.
///
/// # Errors
/// The row is damaged.
pub fn decode_summed<T: DeserializeOwned>(row: &[u8]) -> io::Result<T> {
    read(verified_value(row).ok_or_else(|| damaged("its checksum is wrong"))?)
}

fn read<T: DeserializeOwned>(value: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(value).map_err(|error| damaged(&error.to_string()))
}

/// The value, if a valid checksum follows it.
fn verified_value(row: &[u8]) -> Option<&[u8]> {
    let (value, sum) = row.split_last_chunk::<CHECKSUM_BYTES>()?;
    (digest(&SHA256, value).as_ref()[..CHECKSUM_BYTES] == *sum).then_some(value)
}

/// The value, with or without a checksum.
fn value_in(row: &[u8]) -> io::Result<&[u8]> {
    if let Some(value) = verified_value(row) {
        return Ok(value);
    }
    // A row from an earlier version has nothing after the value.
    let mut rest = row;
    let skipped: Result<IgnoredAny, _> = rmp_serde::from_read(&mut rest);
    skipped.map_err(|error| damaged(&error.to_string()))?;
    if rest.is_empty() { Ok(row) } else { Err(damaged("its checksum is wrong")) }
}

pub fn damaged(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a damaged entry in the log: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_flips_are_detected_and_older_format_is_readable() {
        let value = ("key".to_owned(), vec![7_u8; 40], 9_u64);
        let row = encode(&value).unwrap();
        assert_eq!(decode::<(String, Vec<u8>, u64)>(&row).unwrap(), value);
        for bit in 0..row.len() * 8 {
            let mut corrupted = row.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<(String, Vec<u8>, u64)>(&corrupted).is_err(), "bit {bit}");
        }
        let old_format = rmp_serde::to_vec(&value).unwrap();
        assert_eq!(decode::<(String, Vec<u8>, u64)>(&old_format).unwrap(), value);
        assert_eq!(
            rmp_serde::from_slice::<(String, Vec<u8>, u64)>(&row).unwrap(),
            value,
            "earlier versions can read it"
        );
    }
}
