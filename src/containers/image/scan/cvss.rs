//! Computes severities from CVSS vectors, versions 2 to 4 (<https://www.first.org/cvss/>). Does no I/O. Called by
//! `osv`.

use super::Severity;

/// Returns the severity of a vector, a score or a word. Databases put any of these in the same field.
pub(crate) fn severity(written: &str) -> Severity {
    let written = written.trim();
    let metrics = |vector: &str| vector.split('/').filter_map(|one| one.split_once(':')).map(own).collect::<Vec<_>>();
    let score = if let Some(vector) = written.strip_prefix("CVSS:3.") {
        three(&Metrics(metrics(vector)))
    } else if let Some(vector) = written.strip_prefix("CVSS:4.") {
        four(&Metrics(metrics(vector)))
    } else if written.contains("Au:") {
        two(&Metrics(metrics(written.trim_matches(['(', ')']))))
    } else {
        match written.parse() {
            Ok(score) => Some(score),
            Err(_) => return Severity::of_word(written),
        }
    };
    score.map_or(Severity::Unknown, Severity::of_score)
}

fn own((name, value): (&str, &str)) -> (String, String) {
    (name.to_owned(), value.to_owned())
}

/// The metrics of a vector, by name.
struct Metrics(Vec<(String, String)>);

impl Metrics {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(own, _)| own == name).map(|(_, value)| &**value)
    }

    /// Returns the weight of a metric's value, or `None` if the metric is missing or its value is unknown.
    fn weight(&self, name: &str, weights: &[(&str, f64)]) -> Option<f64> {
        let value = self.get(name)?;
        weights.iter().find(|(known, _)| *known == value).map(|(_, weight)| *weight)
    }

    /// Returns a version 4 metric. The modified environmental metric (`M...`) overrides the base metric.
    fn of_four(&self, name: &str) -> Option<&str> {
        self.get(&format!("M{name}")).filter(|value| *value != "X").or_else(|| self.get(name))
    }

    /// Returns the distance of a version 4 value from the worst one. `values` is ordered from worst to best.
    fn steps(&self, name: &str, values: &str) -> Option<usize> {
        let value = self.of_four(name)?;
        values.chars().position(|known| value.len() == 1 && value.starts_with(known))
    }
}

/// CVSS 2.0, 3.2.1.
fn two(metrics: &Metrics) -> Option<f64> {
    let impact = [("N", 0.0), ("P", 0.275), ("C", 0.66)];
    let (c, i, a) = (metrics.weight("C", &impact)?, metrics.weight("I", &impact)?, metrics.weight("A", &impact)?);
    let impact = 10.41 * (1.0 - (1.0 - c) * (1.0 - i) * (1.0 - a));
    let exploitability = 20.0
        * metrics.weight("AV", &[("L", 0.395), ("A", 0.646), ("N", 1.0)])?
        * metrics.weight("AC", &[("H", 0.35), ("M", 0.61), ("L", 0.71)])?
        * metrics.weight("Au", &[("M", 0.45), ("S", 0.56), ("N", 0.704)])?;
    let score = (0.6 * impact + 0.4 * exploitability - 1.5) * if impact == 0.0 { 0.0 } else { 1.176 };
    Some((score * 10.0).round() / 10.0)
}

/// CVSS 3.1, 7.1.
fn three(metrics: &Metrics) -> Option<f64> {
    let changed = metrics.get("S") == Some("C");
    let impact = [("H", 0.56), ("L", 0.22), ("N", 0.0)];
    let privileges =
        if changed { [("N", 0.85), ("L", 0.68), ("H", 0.5)] } else { [("N", 0.85), ("L", 0.62), ("H", 0.27)] };
    let (c, i, a) = (metrics.weight("C", &impact)?, metrics.weight("I", &impact)?, metrics.weight("A", &impact)?);
    let exploitability = 8.22
        * metrics.weight("AV", &[("N", 0.85), ("A", 0.62), ("L", 0.55), ("P", 0.2)])?
        * metrics.weight("AC", &[("L", 0.77), ("H", 0.44)])?
        * metrics.weight("PR", &privileges)?
        * metrics.weight("UI", &[("N", 0.85), ("R", 0.62)])?;
    let base = 1.0 - (1.0 - c) * (1.0 - i) * (1.0 - a);
    let impact = match changed {
        true => 7.52 * (base - 0.029) - 3.25 * (base - 0.02f64).powi(15),
        false => 6.42 * base,
    };
    let sum = if changed { 1.08 * (impact + exploitability) } else { impact + exploitability };
    // Round up to one decimal, ignoring floating-point error.
    Some(if impact <= 0.0 { 0.0 } else { ((sum.min(10.0) * 10.0 - 1e-9).ceil()) / 10.0 })
}

/// CVSS 4.0, 8: six equivalence classes select a score. It is reduced by the vector's distance from the worst vector of
/// its class, in proportion to the score difference to the next lower class.
fn four(metrics: &Metrics) -> Option<f64> {
    let steps =
        |all: &[(&str, &str)]| all.iter().map(|(name, values)| metrics.steps(name, values)).collect::<Option<Vec<_>>>();
    let reach = steps(&[("AV", "NALP"), ("PR", "NLH"), ("UI", "NPA")])?;
    let hurdles = steps(&[("AC", "LH"), ("AT", "NP")])?;
    let impact = steps(&[("VC", "HLN"), ("VI", "HLN"), ("VA", "HLN")])?;
    let beyond = steps(&[("SC", "SHLN"), ("SI", "SHLN"), ("SA", "SHLN")])?;
    // An undefined metric counts as its worst value.
    let unsaid = |name: &str, values: &str| match metrics.get(name) {
        None | Some("X") => Some(0),
        Some(_) => metrics.steps(name, values),
    };
    let wanted = [unsaid("CR", "HML")?, unsaid("IR", "HML")?, unsaid("AR", "HML")?];
    let exploited = unsaid("E", "APU")?;
    if impact == [2, 2, 2] && beyond == [3, 3, 3] {
        return Some(0.0);
    }
    let one = match &reach[..] {
        [0, 0, 0] => 0,
        [av, ..] if *av != 3 && reach.contains(&0) => 1,
        _ => 2,
    };
    let two = usize::from(hurdles != [0, 0]);
    let is_vital = impact.iter().zip(&wanted).any(|(impact, wanted)| (*impact, *wanted) == (0, 0));
    // The third and sixth classes are combined, because not all pairs exist.
    let three = match (&impact[..], is_vital) {
        ([0, 0, _], true) => 0,
        ([0, 0, _], false) => 1,
        (some, true) if some.contains(&0) => 2,
        (some, false) if some.contains(&0) => 3,
        _ => 4,
    };
    let four = match &beyond[..] {
        [_, si, sa] if *si == 0 || *sa == 0 => 0,
        some if some.contains(&1) => 1,
        _ => 2,
    };
    let at = |one: usize, two: usize, three: usize, four: usize, five: usize| {
        f64::from(SCORES[2 * one + two][three][3 * four + five]) / 10.0
    };
    let score = at(one, two, three, four, exploited);
    // For each next lower class: its score, the vector's distance towards it, and the maximum distance.
    let mut next: Vec<(f64, usize, usize)> = vec![];
    let far = |all: &[usize], worst: usize| all.iter().sum::<usize>().saturating_sub(worst);
    if one < 2 {
        next.push((at(one + 1, two, three, four, exploited), far(&reach, [0, 1][one]), [1, 4][one]));
    }
    if two < 1 {
        next.push((at(one, 1, three, four, exploited), 0, 1));
    }
    if three < 4 {
        let below = [2, 3, 3, 4][three];
        let lower = at(one, two, below, four, exploited);
        let lower = if three == 0 { lower.max(at(one, two, 1, four, exploited)) } else { lower };
        let all = [&impact[..], &wanted].concat();
        next.push((lower, far(&all, [0, 3, 1, 3][three]), [7, 6, 8, 8][three]));
    }
    if four < 2 {
        next.push((at(one, two, three, four + 1, exploited), far(&beyond, [1, 3][four]), [6, 5][four]));
    }
    if exploited < 2 {
        next.push((at(one, two, three, four, exploited + 1), 0, 1));
    }
    let less = |(next, far, whole): &(f64, usize, usize)| (score - next) * *far as f64 / *whole as f64;
    let mean = if next.is_empty() { 0.0 } else { next.iter().map(less).sum::<f64>() / next.len() as f64 };
    Some(((score - mean).clamp(0.0, 10.0) * 10.0 + 1e-9).round() / 10.0)
}

/// The version 4 scores in tenths, indexed by the first and second class, the third with the sixth (00, 01, 10, 11,
/// 21), and the fourth and fifth.
#[rustfmt::skip]
const SCORES: [[[u8; 9]; 5]; 6] = [
    [
        [100, 98, 95, 100, 93, 91, 93, 89, 81],
        [99, 95, 92, 96, 87, 81, 90, 80, 68],
        [98, 95, 90, 93, 89, 81, 88, 78, 69],
        [95, 92, 84, 92, 81, 65, 80, 70, 48],
        [92, 82, 72, 79, 69, 50, 69, 55, 27],
    ],
    [
        [99, 95, 92, 95, 90, 84, 92, 82, 72],
        [97, 92, 85, 91, 83, 71, 81, 71, 53],
        [95, 92, 85, 92, 80, 70, 84, 71, 50],
        [93, 85, 73, 82, 72, 59, 70, 52, 30],
        [86, 75, 52, 71, 52, 29, 63, 29, 17],
    ],
    [
        [98, 94, 91, 94, 86, 77, 87, 74, 63],
        [95, 87, 81, 89, 74, 64, 75, 63, 49],
        [94, 88, 76, 86, 74, 59, 72, 57, 52],
        [89, 77, 67, 76, 58, 50, 57, 52, 25],
        [83, 70, 54, 65, 58, 26, 53, 21, 13],
    ],
    [
        [95, 88, 76, 90, 75, 61, 77, 68, 52],
        [90, 76, 70, 77, 62, 53, 66, 59, 30],
        [89, 76, 62, 74, 57, 47, 61, 57, 24],
        [78, 67, 58, 59, 57, 23, 52, 29, 16],
        [71, 59, 30, 58, 26, 15, 23, 13, 6],
    ],
    [
        [93, 86, 75, 86, 74, 56, 70, 52, 40],
        [87, 72, 58, 74, 61, 34, 54, 40, 22],
        [85, 74, 62, 72, 55, 46, 53, 34, 19],
        [75, 55, 51, 57, 41, 19, 36, 19, 8],
        [64, 51, 20, 47, 21, 11, 24, 9, 4],
    ],
    [
        [88, 73, 60, 73, 59, 41, 54, 45, 20],
        [75, 53, 50, 55, 40, 20, 43, 22, 11],
        [75, 58, 40, 61, 48, 20, 46, 17, 8],
        [55, 45, 21, 51, 18, 9, 18, 7, 2],
        [53, 24, 14, 24, 12, 5, 10, 3, 1],
    ],
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vector_scores_match_reference_calculators() {
        type Version = fn(&Metrics) -> Option<f64>;
        for (version, vector, score) in [
            // CVE-2002-0392, CVE-2003-0818, CVE-2003-0062 (examples of the specification).
            (two as Version, "AV:N/AC:L/Au:N/C:N/I:N/A:C", Some(7.8)),
            (two, "AV:N/AC:L/Au:N/C:C/I:C/A:C", Some(10.0)),
            (two, "AV:L/AC:H/Au:N/C:C/I:C/A:C", Some(6.2)),
            (two, "AV:N/AC:L/Au:N/C:N/I:N/A:N", Some(0.0)),
            (two, "AV:N/AC:L/Au:N", None),
            // CVE-2021-44228, CVE-2014-0160, CVE-2017-5942.
            (three, "AV:N/AC:L/PR:N/UI:N/S:C/C:H/I:H/A:H", Some(10.0)),
            (three, "AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:N/A:N", Some(7.5)),
            (three, "AV:N/AC:L/PR:N/UI:R/S:C/C:L/I:L/A:N", Some(6.1)),
            (three, "AV:N", None),
            (four, "AV:N/AC:L/AT:N/PR:N/UI:N/VC:H/VI:H/VA:H/SC:H/SI:H/SA:H", Some(10.0)),
            (four, "AV:N/AC:L/AT:N/PR:N/UI:N/VC:H/VI:H/VA:H/SC:N/SI:N/SA:N", Some(9.3)),
            (four, "AV:N/AC:L/AT:N/PR:N/UI:N/VC:N/VI:N/VA:H/SC:N/SI:N/SA:N", Some(8.7)),
            (four, "AV:L/AC:L/AT:N/PR:L/UI:N/VC:H/VI:H/VA:H/SC:N/SI:N/SA:N", Some(8.5)),
            (four, "AV:N/AC:L/AT:N/PR:N/UI:N/VC:N/VI:N/VA:L/SC:N/SI:N/SA:N", Some(6.9)),
            (four, "AV:N/AC:L/AT:N/PR:N/UI:A/VC:N/VI:N/VA:N/SC:L/SI:L/SA:N", Some(5.1)),
            (four, "AV:N/AC:L/AT:N/PR:N/UI:N/VC:N/VI:N/VA:N/SC:N/SI:N/SA:N", Some(0.0)),
            (four, "AV:N/AC:L/AT:N/PR:N/UI:N/VC:?/VI:N/VA:N/SC:N/SI:N/SA:N", None),
        ] {
            let metrics = Metrics(vector.split('/').filter_map(|one| one.split_once(':')).map(own).collect());
            assert_eq!(version(&metrics), score, "{vector}");
        }
    }

    #[test]
    fn severity_is_parsed_in_every_database_notation() {
        for (written, expected) in [
            ("CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:H/A:H", Severity::Critical),
            ("CVSS:3.0/AV:P/AC:H/PR:H/UI:R/S:U/C:L/I:N/A:N", Severity::Low),
            ("CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:N/I:N/A:N", Severity::Unknown),
            ("CVSS:4.0/AV:N/AC:L/AT:N/PR:N/UI:N/VC:H/VI:H/VA:H/SC:N/SI:N/SA:N/E:U", Severity::High),
            ("AV:N/AC:L/Au:N/C:P/I:P/A:P", Severity::High),
            ("(AV:N/AC:M/Au:N/C:P/I:N/A:N)", Severity::Medium),
            ("9.8", Severity::Critical),
            ("negligible", Severity::Low),
            ("MODERATE", Severity::Medium),
            ("CVSS:5.0/AV:N", Severity::Unknown),
            ("", Severity::Unknown),
        ] {
            assert_eq!(severity(written), expected, "{written}");
        }
    }
}
