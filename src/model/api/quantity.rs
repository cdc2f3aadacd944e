//! Kubernetes quantities (`500m`, `1.5Gi`, `2e3`), and the short formats for ages and durations.
//!
//! A quantity is stored exactly, as an integer number of nano units. Smaller fractions are rounded up, as in
//! Kubernetes.

use std::cmp::Ordering;
use std::fmt;

use phalanx_sys::quantity::{self, BINARY, DECIMAL, NANO};
pub use phalanx_sys::quantity::{QuantityError, Suffix};

/// A `resource.Quantity`.
#[derive(Clone, Copy, Debug)]
pub struct Quantity {
    nanos: i128,
    suffix: Suffix,
}

impl Quantity {
    pub const ZERO: Quantity = Quantity { nanos: 0, suffix: Suffix::Decimal };

    /// Parses a quantity as Kubernetes does.
    ///
    /// # Errors
    /// [`QuantityError`], with Kubernetes' text.
    pub fn parse(text: &str) -> Result<Self, QuantityError> {
        quantity::parse(text).map(|(nanos, suffix)| Quantity { nanos, suffix })
    }

    /// Parses a JSON string or number.
    ///
    /// # Errors
    /// As [`Quantity::parse`].
    pub fn from_value(value: &serde_json::Value) -> Result<Self, QuantityError> {
        match value {
            serde_json::Value::String(text) => Self::parse(text),
            serde_json::Value::Number(number) => Self::parse(&number.to_string()),
            _ => Err(QuantityError::Format),
        }
    }

    /// The value in thousandths, the unit for CPU. Rounded up, and capped to the range of `i64`.
    pub fn milli(&self) -> i64 {
        self.scaled(NANO / 1000)
    }

    /// The value in whole units, such as bytes. Rounded up, and capped to the range of `i64`.
    pub fn value(&self) -> i64 {
        self.scaled(NANO)
    }

    /// The approximate value in whole units, for display.
    pub fn as_f64(&self) -> f64 {
        (self.nanos / NANO) as f64 + (self.nanos % NANO) as f64 / NANO as f64
    }

    /// Rounds away from zero to a multiple of one thousandth.
    #[must_use]
    pub fn in_thousandths(self) -> Self {
        let unit = NANO / 1000;
        let rest = self.nanos % unit;
        if rest == 0 {
            return self;
        }
        Quantity { nanos: self.nanos - rest + unit * rest.signum(), ..self }
    }

    fn scaled(&self, unit: i128) -> i64 {
        let rounded = self.nanos.div_euclid(unit) + i128::from(self.nanos.rem_euclid(unit) != 0);
        rounded.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    pub fn is_negative(&self) -> bool {
        self.nanos < 0
    }

    pub fn is_zero(&self) -> bool {
        self.nanos == 0
    }

    pub fn is_whole(&self) -> bool {
        self.nanos % NANO == 0
    }

    /// A decimal quantity of whole units.
    pub fn from_whole(value: i64) -> Self {
        Quantity { nanos: i128::from(value) * NANO, suffix: Suffix::Decimal }
    }

    /// The same value with another suffix family.
    #[must_use]
    pub fn written_as(self, suffix: Suffix) -> Self {
        Quantity { suffix, ..self }
    }

    /// The sum, with the suffix family of `self` unless `self` is zero.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        let suffix = if self.nanos == 0 { other.suffix } else { self.suffix };
        Quantity { nanos: self.nanos.saturating_add(other.nanos), suffix }
    }

    /// The difference, with the suffix family of `self`.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        Quantity { nanos: self.nanos.saturating_sub(other.nanos), suffix: self.suffix }
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

/// The canonical form: no fraction, the largest suffix that keeps every digit.
impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nanos == 0 {
            return f.write_str("0");
        }
        let sign = if self.nanos < 0 { "-" } else { "" };
        let nanos = self.nanos.unsigned_abs();
        let nano = NANO.unsigned_abs();
        // Kubernetes writes a binary quantity below 1024, or with a fraction, as a decimal one.
        if self.suffix == Suffix::Binary && nanos.is_multiple_of(nano) && nanos / nano >= 1024 {
            let mut number = nanos / nano;
            let mut unit = 0;
            while number.is_multiple_of(1024) && unit + 1 < BINARY.len() {
                number /= 1024;
                unit += 1;
            }
            return write!(f, "{sign}{number}{}", BINARY[unit]);
        }
        let mut number = nanos;
        let mut exponent = -9;
        while number.is_multiple_of(1000) && exponent < 18 {
            number /= 1000;
            exponent += 3;
        }
        if self.suffix == Suffix::Exponent {
            return match exponent {
                0 => write!(f, "{sign}{number}"),
                _ => write!(f, "{sign}{number}e{exponent}"),
            };
        }
        let unit = DECIMAL.iter().find(|(_, e)| *e == exponent).map_or("", |(unit, _)| unit);
        write!(f, "{sign}{number}{unit}")
    }
}

/// An age or a duration as kubectl prints it: `45s`, `2m5s`, `3h12m`, `2d3h`, `400d`, `3y20d`. Negative ones are `<invalid>`.
/// At most two units, the second only while the first is small (k8s.io/apimachinery/pkg/util/duration, `HumanDuration`).
pub fn human_duration(seconds: i64) -> String {
    if seconds < -1 {
        return "<invalid>".to_owned();
    }
    let seconds = seconds.max(0);
    let two = |big: i64, unit: &str, small: i64, small_unit: &str| {
        if small == 0 { format!("{big}{unit}") } else { format!("{big}{unit}{small}{small_unit}") }
    };
    let (minutes, hours) = (seconds / 60, seconds / 3600);
    let (days, years) = (hours / 24, hours / 24 / 365);
    if seconds < 2 * 60 {
        format!("{seconds}s")
    } else if minutes < 10 {
        two(minutes, "m", seconds % 60, "s")
    } else if minutes < 3 * 60 {
        format!("{minutes}m")
    } else if hours < 8 {
        two(hours, "h", minutes % 60, "m")
    } else if hours < 48 {
        format!("{hours}h")
    } else if hours < 24 * 8 {
        two(days, "d", hours % 24, "h")
    } else if hours < 24 * 365 * 2 {
        format!("{days}d")
    } else if hours < 24 * 365 * 8 {
        two(years, "y", days % 365, "d")
    } else {
        format!("{years}y")
    }
}

/// The age of something that began at `since`; `<unknown>` without a time.
pub fn age(since: Option<jiff::Timestamp>, now: jiff::Timestamp) -> String {
    match since {
        Some(since) => human_duration(now.as_second() - since.as_second()),
        None => "<unknown>".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn canonical(text: &str) -> String {
        Quantity::parse(text).map_or_else(|e| e.to_string(), |q| q.to_string())
    }

    #[test]
    fn quantities_are_written_in_kubernetes_canonical_form() {
        for (text, want) in [
            ("0", "0"),
            ("1", "1"),
            ("0.5", "500m"),
            ("1.5Gi", "1536Mi"),
            ("1024Mi", "1Gi"),
            ("1024", "1024"),
            ("1000", "1k"),
            ("512Ki", "512Ki"),
            ("0.1m", "100u"),
            ("100m", "100m"),
            ("1000m", "1"),
            ("1e3", "1e3"),
            ("1E6", "1e6"),
            ("-250m", "-250m"),
            ("+3", "3"),
            ("0.5Ki", "512"),
            ("9223372036854775807000", "9223372036854775807"),
            (".5", "500m"),
        ] {
            assert_eq!(canonical(text), want, "{text}");
        }
    }

    #[test]
    fn values_round_up() {
        let q = |text: &str| Quantity::parse(text).expect("a quantity");
        assert_eq!(q("1500u").milli(), 2);
        assert_eq!(q("250m").milli(), 250);
        assert_eq!(q("2").milli(), 2000);
        assert_eq!(q("128Mi").value(), 128 << 20);
        assert_eq!(q("100m").value(), 1);
        assert_eq!(q("-1500u").milli(), -1);
        assert_eq!([q("1500m").as_f64(), q("1Ti").as_f64()], [1.5, 1_099_511_627_776.0]);
        assert!(q("1Gi") > q("1G"));
        assert_eq!(q("1").plus(&q("500m")).to_string(), "1500m");
    }

    #[test]
    fn an_invalid_quantity_gets_the_kubernetes_error_message() {
        assert_eq!(Quantity::parse("lots"), Err(QuantityError::Format));
        assert_eq!(Quantity::parse(""), Err(QuantityError::Format));
        assert_eq!(Quantity::parse("1.2.3"), Err(QuantityError::Number));
        assert_eq!(Quantity::parse("1KK"), Err(QuantityError::Suffix));
        assert_eq!(Quantity::parse("1 Gi"), Err(QuantityError::Format));
    }

    #[test]
    fn ages_are_as_short_as_kubectl_prints_them() {
        for (seconds, want) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (125, "2m5s"),
            (601, "10m"),
            (10_799, "179m"),
            (10_800, "3h"),
            (3 * 3600 + 12 * 60, "3h12m"),
            (8 * 3600, "8h"),
            (172_799, "47h"),
            (172_800, "2d"),
            (49 * 3600, "2d1h"),
            (691_200, "8d"),
            (9 * 86400, "9d"),
            (63_072_000, "2y"),
            (800 * 86400, "2y70d"),
            (-1, "0s"),
            (-5, "<invalid>"),
        ] {
            assert_eq!(human_duration(seconds), want, "{seconds}");
        }
    }

    proptest! {
        #[test]
        fn a_canonical_quantity_is_its_own_canonical_form(text in "[+-]?[0-9.]{0,24}[eEinumkKMGTP]{0,2}[-+]?[0-9]{0,3}") {
            if let Ok(quantity) = Quantity::parse(&text) {
                let written = quantity.to_string();
                let again = Quantity::parse(&written);
                prop_assert_eq!(again, Ok(quantity), "{} -> {}", text, written);
            }
        }
    }
}
