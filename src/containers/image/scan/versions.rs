//! Compares package versions by the rules of each package format. Does no I/O.

use std::cmp::Ordering;

use super::Kind;

/// Compares two versions. Malformed versions are compared as text, so there is always an order.
pub(crate) fn compare(kind: Kind, a: &str, b: &str) -> Ordering {
    match kind {
        Kind::Deb => deb(a, b),
        Kind::Apk => apk(a, b),
        Kind::Rpm => rpm(a, b),
        Kind::Cargo | Kind::Npm => match (semver::Version::parse(a), semver::Version::parse(b)) {
            (Ok(a), Ok(b)) => a.cmp_precedence(&b),
            _ => a.cmp(b),
        },
    }
}

/// Debian policy, 5.6.12: epoch, upstream version, revision.
fn deb(a: &str, b: &str) -> Ordering {
    let parts = |version: &str| {
        let (epoch, rest) = version.split_once(':').unwrap_or(("0", version));
        let (upstream, revision) = rest.rsplit_once('-').unwrap_or((rest, "0"));
        (epoch.parse::<u64>().unwrap_or(0), upstream.to_owned(), revision.to_owned())
    };
    let (a, b) = (parts(a), parts(b));
    a.0.cmp(&b.0).then_with(|| deb_part(&a.1, &b.1)).then_with(|| deb_part(&a.2, &b.2))
}

/// Compares alternating runs of non-digits and digits.
fn deb_part(mut a: &str, mut b: &str) -> Ordering {
    /// `~` sorts before the end of the string, and letters sort before other characters.
    fn rank(c: Option<char>) -> u32 {
        match c {
            Some('~') => 0,
            None => 1,
            Some(c) if c.is_ascii_alphabetic() => 2 + u32::from(c),
            Some(c) => 1_000 + u32::from(c),
        }
    }
    while !a.is_empty() || !b.is_empty() {
        let (a_text, a_rest) = a.split_at(a.find(|c: char| c.is_ascii_digit()).unwrap_or(a.len()));
        let (b_text, b_rest) = b.split_at(b.find(|c: char| c.is_ascii_digit()).unwrap_or(b.len()));
        let (mut a_chars, mut b_chars) = (a_text.chars(), b_text.chars());
        loop {
            let (x, y) = (a_chars.next(), b_chars.next());
            match rank(x).cmp(&rank(y)) {
                Ordering::Equal if x.is_none() => break,
                Ordering::Equal => {}
                other => return other,
            }
        }
        let (a_number, a_after) = digits(a_rest);
        let (b_number, b_after) = digits(b_rest);
        match number(a_number, b_number) {
            Ordering::Equal => (a, b) = (a_after, b_after),
            other => return other,
        }
    }
    Ordering::Equal
}

fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// Numbers of any length.
fn number(a: &str, b: &str) -> Ordering {
    let (a, b) = (a.trim_start_matches('0'), b.trim_start_matches('0'));
    a.len().cmp(&b.len()).then_with(|| a.cmp(b))
}

/// RPM: `epoch:version-release`. Releases are compared only if both versions have one.
fn rpm(a: &str, b: &str) -> Ordering {
    let parts = |version: &str| {
        let (epoch, rest) = version.split_once(':').unwrap_or(("0", version));
        let (version, release) = rest.rsplit_once('-').unwrap_or((rest, ""));
        (epoch.parse::<u64>().unwrap_or(0), version.to_owned(), release.to_owned())
    };
    let (a, b) = (parts(a), parts(b));
    a.0.cmp(&b.0).then_with(|| rpm_part(&a.1, &b.1)).then_with(|| rpm_part(&a.2, &b.2))
}

/// `rpmvercmp`: compares runs of digits and runs of letters. Other characters are only separators, except `~`, which
/// sorts before the end of the string, and `^`, which sorts right after it.
fn rpm_part(mut a: &str, mut b: &str) -> Ordering {
    loop {
        let parts = |c: char| !c.is_ascii_alphanumeric() && c != '~' && c != '^';
        (a, b) = (a.trim_start_matches(parts), b.trim_start_matches(parts));
        let rank = |text: &str| match text.chars().next() {
            Some('~') => 0,
            None => 1,
            Some('^') => 2,
            Some(c) if c.is_ascii_alphabetic() => 3,
            Some(_) => 4,
        };
        match (rank(a), rank(b)) {
            (1, 1) => return Ordering::Equal,
            (0 | 2, x) if rank(a) == x => (a, b) = (&a[1..], &b[1..]),
            (3, 3) => {
                let letters = |text: &str| text.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(text.len());
                let ((x, a_rest), (y, b_rest)) = (a.split_at(letters(a)), b.split_at(letters(b)));
                match x.cmp(y) {
                    Ordering::Equal => (a, b) = (a_rest, b_rest),
                    other => return other,
                }
            }
            (4, 4) => {
                let ((x, a_rest), (y, b_rest)) = (digits(a), digits(b));
                match number(x, y) {
                    Ordering::Equal => (a, b) = (a_rest, b_rest),
                    other => return other,
                }
            }
            (x, y) => return x.cmp(&y),
        }
    }
}

/// apk: `1.2.3b_rc1_p2-r4`.
fn apk(a: &str, b: &str) -> Ordering {
    let (a, b) = (Apk::parse(a), Apk::parse(b));
    for n in 0..a.numbers.len().max(b.numbers.len()) {
        let order = match (a.numbers.get(n), b.numbers.get(n)) {
            // After the first, a number that begins with 0 is a fraction.
            (Some(x), Some(y)) if n > 0 && (x.starts_with('0') || y.starts_with('0')) => x.cmp(y),
            (Some(x), Some(y)) => number(x, y),
            (x, y) => x.is_some().cmp(&y.is_some()),
        };
        if order != Ordering::Equal {
            return order;
        }
    }
    let suffixes = || {
        let none = (0, "");
        (0..a.suffixes.len().max(b.suffixes.len())).map(move |n| (*a.suffixes.get(n).unwrap_or(&none), n))
    };
    let suffixes = suffixes().map(|(x, n)| {
        let y = *b.suffixes.get(n).unwrap_or(&(0, ""));
        x.0.cmp(&y.0).then_with(|| number(x.1, y.1))
    });
    let suffixes = suffixes.fold(Ordering::Equal, Ordering::then);
    a.letter.cmp(&b.letter).then(suffixes).then_with(|| number(a.revision, b.revision))
}

#[derive(Debug, Default)]
struct Apk<'a> {
    numbers: Vec<&'a str>,
    letter: Option<char>,
    /// A negative rank sorts before the version without a suffix, and a positive one after it.
    suffixes: Vec<(i8, &'a str)>,
    revision: &'a str,
}

impl<'a> Apk<'a> {
    fn parse(version: &'a str) -> Self {
        let (version, revision) = version.rsplit_once("-r").unwrap_or((version, "0"));
        let mut parts = version.split('_');
        let main = parts.next().unwrap_or_default();
        let letter = main.chars().next_back().filter(char::is_ascii_alphabetic);
        let numbers = main.trim_end_matches(|c: char| c.is_ascii_alphabetic()).split('.').collect();
        let suffix = |part: &'a str| {
            let (word, number) = part.split_at(part.find(|c: char| c.is_ascii_digit()).unwrap_or(part.len()));
            let rank = match word {
                "alpha" => -4,
                "beta" => -3,
                "pre" => -2,
                "rc" => -1,
                "cvs" => 1,
                "svn" => 2,
                "git" => 3,
                "hg" => 4,
                _ => 5,
            };
            (rank, number)
        };
        Self { numbers, letter, suffixes: parts.map(suffix).collect(), revision }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each is earlier than all that follow it.
    fn ordered(kind: Kind, versions: &[&str]) {
        for (n, a) in versions.iter().enumerate() {
            for (m, b) in versions.iter().enumerate() {
                assert_eq!(compare(kind, a, b), n.cmp(&m), "{a} {b}");
            }
        }
    }

    #[test]
    fn versions_are_ordered_by_their_ecosystems_rules() {
        ordered(
            Kind::Deb,
            &[
                "1.0~~",
                "1.0~beta1-1",
                "1.0~beta1-2",
                "1.0-1",
                "1.0-1+deb12u1",
                "1.0-1+deb12u2",
                "1.0-1+deb12u10",
                "1.0a-1",
                "1.0+dfsg-1",
                "1.0.1-1",
                "1.2",
                "1.10",
                "1:0.1",
            ],
        );
        assert_eq!(compare(Kind::Deb, "1.0", "0:1.00-0"), Ordering::Equal);
        ordered(
            Kind::Apk,
            &[
                "1.2_alpha",
                "1.2_alpha3",
                "1.2_beta",
                "1.2_rc1",
                "1.2_rc2",
                "1.2-r0",
                "1.2-r1",
                "1.2-r10",
                "1.2_git2024",
                "1.2_p1",
                "1.2a",
                "1.2b-r3",
                "1.2.01",
                "1.2.1",
                "1.2.10",
                "1.10",
                "10",
            ],
        );
        ordered(
            Kind::Rpm,
            &[
                "1.0~rc1-1",
                "1.0~rc2-1",
                "1.0",
                "1.0-1.el9",
                "1.0-1.el9_2",
                "1.0-2.el9",
                "1.0-10.el9",
                "1.0^git1-1",
                "1.0^git2-1",
                "1.0a-1",
                "1.0.1-1",
                "1.2-1",
                "1.10-1",
                "1:0.1-1",
            ],
        );
        assert_eq!(compare(Kind::Rpm, "0:1.05_a-1", "1.5.a-01"), Ordering::Equal);
        ordered(
            Kind::Cargo,
            &["0.9.9", "1.0.0-alpha", "1.0.0-alpha.2", "1.0.0-alpha.10", "1.0.0-rc", "1.0.0", "1.0.10"],
        );
        assert_eq!(compare(Kind::Npm, "1.0.0+a", "1.0.0+b"), Ordering::Equal);
    }
}
