//! An object's sequence of states, and finding the state at a given moment. Pure.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use phalanx_api::Object;
use phalanx_store::Revision;

/// A moment in the past, given as a revision or a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The state just after this revision.
    Revision(Revision),
    Time(Timestamp),
}

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Moment, String> {
        if let Ok(revision) = text.parse() {
            return Ok(Moment::Revision(revision));
        }
        let time: Result<Timestamp, _> = text.parse();
        time.map(Moment::Time)
            .map_err(|_| format!("{text:?} is neither a revision nor a time such as 2026-01-31T12:00:00Z"))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Moment::Revision(revision) => write!(f, "revision {revision}"),
            Moment::Time(time) => write!(f, "{time}"),
        }
    }
}

/// A point in history, as both a revision and a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    pub revision: Revision,
    /// Milliseconds since 1970, by the clock of the server that made the write.
    pub time_ms: i64,
}

impl Point {
    /// Whether this point is at or before `moment`.
    pub fn is_by(self, moment: Moment) -> bool {
        match moment {
            Moment::Revision(revision) => self.revision <= revision,
            Moment::Time(time) => self.time_ms <= time.as_millisecond(),
        }
    }
}

/// One past or current state of an object.
#[derive(Clone, Debug, PartialEq)]
pub struct Version {
    /// When the object was created.
    pub created: Point,
    pub from: Point,
    /// When this state was replaced. `None` for the current state.
    pub until: Option<Point>,
    /// The user who wrote this state. Empty if unknown, or if the cluster wrote it.
    pub by: String,
    /// The user who replaced this state. Empty in the same cases.
    pub ended_by: String,
    /// The object without its status. `None` if it was too large to keep or is no longer kept.
    pub object: Option<Object>,
}

/// The result of looking up a moment.
#[derive(Debug, PartialEq)]
pub(super) enum Found<'a> {
    Was(&'a Object),
    /// No such object is known to have existed.
    Absent,
    /// The object existed, but that version is no longer kept.
    Forgotten,
}

/// Finds the state at `moment`. `versions` belong to one name and are sorted oldest first.
pub(super) fn find(versions: &[Version], moment: Moment) -> Found<'_> {
    let last = versions.iter().rfind(|version| version.from.is_by(moment));
    if let Some(version) = last
        && version.until.is_none_or(|until| !until.is_by(moment))
    {
        return version.object.as_ref().map_or(Found::Forgotten, Found::Was);
    }
    // In a gap, or before the first version: the object existed if it had been created by then.
    match versions.iter().find(|version| !version.from.is_by(moment)) {
        Some(next) if next.created.is_by(moment) => Found::Forgotten,
        _ => Found::Absent,
    }
}

/// Sets each version's author to the user who replaced the previous version.
pub(super) fn set_authors(versions: &mut [Version]) {
    let mut ended: Option<(Point, String)> = None;
    for version in versions {
        if let Some((_, by)) = ended.take().filter(|(at, _)| *at == version.from) {
            version.by = by;
        }
        ended = version.until.map(|until| (until, version.ended_by.clone()));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn point(revision: u64) -> Point {
        Point { revision, time_ms: i64::try_from(revision).unwrap() * 1_000 }
    }

    fn version(created: u64, from: u64, until: Option<u64>, ended_by: &str) -> Version {
        let (by, ended_by) = (String::new(), ended_by.to_owned());
        let object = Some(json!({ "from": from }));
        Version { created: point(created), from: point(from), until: until.map(point), by, ended_by, object }
    }

    #[test]
    fn a_moment_is_a_revision_or_a_time() {
        assert_eq!("12".parse::<Moment>(), Ok(Moment::Revision(12)));
        let time = Moment::Time(Timestamp::from_second(1_800_000_000).unwrap());
        assert_eq!("2027-01-15T08:00:00Z".parse::<Moment>(), Ok(time));
        assert_eq!("2027-01-15T09:00:00+01:00".parse::<Moment>(), Ok(time));
        for wrong in ["", "-1", "yesterday", "2027-01-15"] {
            assert!(wrong.parse::<Moment>().unwrap_err().contains("neither"), "{wrong:?}");
        }
    }

    #[test]
    fn each_moment_resolves_to_the_state_at_that_time() {
        // Created at 10, changed at 20 and 30, and deleted at 40. Recreated at 50, and changed at 60 and 70. The
        // version from 50 to 60 is no longer kept.
        let versions = [
            version(10, 10, Some(20), "ann"),
            version(10, 20, Some(30), "bob"),
            version(10, 30, Some(40), ""),
            version(50, 60, Some(70), "eve"),
            version(50, 70, None, ""),
        ];
        let past = [(9, None), (10, Some(10)), (19, Some(10)), (20, Some(20)), (39, Some(30)), (40, None), (49, None)];
        let late = [(60, Some(60)), (70, Some(70)), (99, Some(70_u64))];
        for (at, from) in past.into_iter().chain(late) {
            let object = from.map(|from| json!({ "from": from }));
            let expected = object.as_ref().map_or(Found::Absent, Found::Was);
            assert_eq!(find(&versions, Moment::Revision(at)), expected, "{at}");
            let time = Timestamp::from_second(i64::try_from(at).unwrap()).unwrap();
            assert_eq!(find(&versions, Moment::Time(time)), expected, "{at} s");
        }
        assert_eq!(find(&versions, Moment::Revision(55)), Found::Forgotten);
        assert_eq!(find(&[], Moment::Revision(55)), Found::Absent);
        let large = [Version { object: None, ..version(10, 10, None, "") }];
        assert_eq!(find(&large, Moment::Revision(55)), Found::Forgotten);
    }

    #[test]
    fn version_author_is_whoever_ended_the_previous_one() {
        let mut versions =
            [version(10, 10, Some(20), "ann"), version(10, 20, Some(30), "bob"), version(50, 50, None, "")];
        set_authors(&mut versions);
        assert_eq!(versions.each_ref().map(|version| version.by.as_str()), ["", "ann", ""]);
    }
}
