//! Parses Kubernetes quantities (`500m`, `1.5Gi`, `2e3`), for the resource model and for CEL expressions.

/// Nano units in one whole unit.
pub const NANO: i128 = 1_000_000_000;

/// The maximum value, 2^63-1 whole units, as in Kubernetes. Larger values are capped.
pub const WHOLE_MAX: i128 = i64::MAX as i128;

/// The suffix family that a quantity was written in and is formatted in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Suffix {
    /// `Ki`, `Mi`, `Gi`.
    Binary,
    /// `m`, none, `k`, `M`, `G`.
    Decimal,
    /// `e3`.
    Exponent,
}

/// A quantity parse error, with Kubernetes' message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Format,
    #[error("unable to parse quantity's suffix")]
    Suffix,
    #[error("unable to parse numeric part of quantity")]
    Number,
}

/// The binary suffixes, by their power of 1024.
pub const BINARY: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
/// The decimal suffixes, with their power of ten.
pub const DECIMAL: [(&str, i32); 10] =
    [("n", -9), ("u", -6), ("m", -3), ("", 0), ("k", 3), ("M", 6), ("G", 9), ("T", 12), ("P", 15), ("E", 18)];

/// Parses a quantity into nano units and its suffix family. Smaller fractions are rounded up, as in Kubernetes.
///
/// # Errors
/// [`QuantityError`], with Kubernetes' text.
pub fn parse(text: &str) -> Result<(i128, Suffix), QuantityError> {
    let (negative, rest) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
    let (number, unit) = rest.split_at(digits);
    if number.is_empty() {
        return Err(QuantityError::Format);
    }

    let letters = unit.find(|c: char| !"eEinumkKMGTP".contains(c)).unwrap_or(unit.len());
    let tail = unit[letters..].strip_prefix(['-', '+']).unwrap_or(&unit[letters..]);
    if !tail.bytes().all(|b| b.is_ascii_digit()) {
        return Err(QuantityError::Format);
    }

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') || (whole.is_empty() && fraction.is_empty()) {
        return Err(QuantityError::Number);
    }

    let (power, suffix) = parse_unit(unit)?;
    let nanos = match power {
        Power::Ten(exponent) => scale_decimal(whole, fraction, exponent),
        Power::Two(bits) => scale_binary(whole, fraction, bits),
    };
    let nanos = nanos.min(WHOLE_MAX * NANO);
    Ok((if negative { -nanos } else { nanos }, suffix))
}

enum Power {
    Ten(i32),
    Two(u32),
}

fn parse_unit(unit: &str) -> Result<(Power, Suffix), QuantityError> {
    if let Some((_, exponent)) = DECIMAL.iter().find(|(name, _)| *name == unit) {
        return Ok((Power::Ten(*exponent), Suffix::Decimal));
    }
    if let Some(at) = BINARY.iter().skip(1).position(|name| *name == unit) {
        return Ok((Power::Two(10 * (at as u32 + 1)), Suffix::Binary));
    }
    match unit.strip_prefix(['e', 'E']) {
        Some(exponent) => {
            exponent.parse().map(|e| (Power::Ten(e), Suffix::Exponent)).map_err(|_| QuantityError::Suffix)
        }
        None => Err(QuantityError::Suffix),
    }
}

/// `whole.fraction * 10^exponent` in nano units, rounded up and capped.
fn scale_decimal(whole: &str, fraction: &str, exponent: i32) -> i128 {
    let digits: String = [whole, fraction].concat();
    let digits = digits.trim_start_matches('0');
    if digits.is_empty() {
        return 0;
    }
    let shift = i64::from(exponent) + 9 - fraction.len() as i64;
    let cap = WHOLE_MAX * NANO;
    if digits.len() as i64 + shift > 30 {
        return cap;
    }
    if shift >= 0 {
        let zeros = "0".repeat(shift as usize);
        return [digits, &zeros].concat().parse().unwrap_or(cap);
    }
    let keep = digits.len() as i64 + shift;
    if keep <= 0 {
        return 1;
    }
    let (kept, dropped) = digits.split_at(keep as usize);
    let up = i128::from(dropped.bytes().any(|b| b != b'0'));
    kept.parse::<i128>().map_or(cap, |n| n + up)
}

fn scale_binary(whole: &str, fraction: &str, bits: u32) -> i128 {
    // Use at most 27 digits of each part. Beyond that, the whole part is capped and the fraction is far below a nano
    // unit.
    let cap = WHOLE_MAX * NANO;
    let whole = whole.trim_start_matches('0');
    if whole.len() > 19 {
        return cap;
    }
    let fraction = &fraction[..fraction.len().min(18)];
    let unit = 1i128 << bits;
    let whole: i128 = if whole.is_empty() { 0 } else { whole.parse().unwrap_or(cap) };
    if whole > WHOLE_MAX / unit {
        return cap;
    }
    let part = match fraction.parse::<i128>() {
        Ok(number) => {
            // number < 10^18 and unit <= 2^60, so the product with NANO needs splitting to stay below 2^127.
            let base = 10i128.pow(fraction.len() as u32);
            let scaled = number * unit;
            let (units, rest) = (scaled / base, scaled % base);
            let nanos = rest * NANO;
            units * NANO + nanos / base + i128::from(nanos % base != 0)
        }
        Err(_) => 0,
    };
    whole * unit * NANO + part
}
