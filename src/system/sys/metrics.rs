//! A recorder for the `metrics` crate that renders one member's metrics in the Prometheus text format.
//!
//! The macros of `metrics` use the current thread's recorder. Either record inside [`Metrics::record`], or create the
//! handles there once and keep them; a handle works from any thread. Members that share a process have separate
//! metrics.
//!
//! Recording never waits for a reader. The number of series is bounded: further series are dropped, and the drops are
//! counted.

use std::collections::{BTreeMap, HashMap};
use std::fmt::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use metrics::{
    Counter, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Label, Metadata, Recorder, SharedString, Unit,
};

/// The media type of [`Metrics::text`].
pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Maximum number of sample lines, apart from those of [`Metrics::reserve`]. A histogram has one per bucket and three
/// more.
const LINES_MAX: usize = 16_000;
/// Maximum per metric name. Users control how many request series exist, and must not crowd out the other metrics.
const LINES_OF_NAME_MAX: usize = 4_500;
/// The counter of dropped series.
const REFUSED: &str = "phalanx_metrics_series_refused_total";
/// Bucket bounds for durations in seconds. Kubernetes dashboards rely on 1, 5 and 30.
pub const SECONDS: &[f64] = &[0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];
/// Bucket bounds for counts.
const NUMBERS: &[f64] = &[0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 256.0, 1_024.0];

/// The metrics of one member. Cheap to clone.
#[derive(Clone, Default)]
pub struct Metrics(Arc<Inner>);

#[derive(Default)]
struct Inner {
    known: RwLock<Known>,
    refused: AtomicU64,
}

#[derive(Default)]
struct Known {
    series: HashMap<Key, Series>,
    lines: usize,
    /// The number of lines per metric name.
    of_name: BTreeMap<String, usize>,
    /// The metrics that have a limit of their own, in series. They do not count in `lines`.
    reserved: BTreeMap<&'static str, usize>,
    /// The help text of each metric.
    help: BTreeMap<String, String>,
}

#[derive(Clone)]
enum Series {
    Counter(Arc<AtomicU64>),
    /// The bits of an `f64`.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<Buckets>),
}

struct Buckets {
    bounds: &'static [f64],
    /// One more than there are bounds: the last is the `+Inf` bucket.
    counts: Vec<AtomicU64>,
    /// The bits of an `f64`.
    sum: AtomicU64,
}

impl Metrics {
    /// Makes this the current thread's recorder while `work` runs.
    pub fn record<T>(&self, work: impl FnOnce() -> T) -> T {
        metrics::with_local_recorder(self, work)
    }

    /// Lets a metric have up to `series_max` series, whatever the others use. Call this before it is first recorded.
    pub fn reserve(&self, name: &'static str, series_max: usize) {
        self.write().reserved.insert(name, series_max);
    }

    /// Renders all metrics.
    pub fn text(&self) -> String {
        let (mut series, help) = {
            let known = self.read();
            let series: Vec<(Key, Series)> =
                known.series.iter().map(|(key, series)| (key.clone(), series.clone())).collect();
            (series, known.help.clone())
        };
        // The format requires series to be grouped by name.
        series.sort_by(|(one, _), (other, _)| one.cmp(other));
        let (mut text, mut last) = (String::new(), None);
        for (key, series) in &series {
            let name = key.name();
            if last != Some(name) {
                head(&mut text, name, help.get(name).map(String::as_str), series.kind());
                last = Some(name);
            }
            series.write(&mut text, name, &labels(key.labels()));
        }
        head(&mut text, REFUSED, Some("Series that were dropped because the limit was reached"), "counter");
        let _ = writeln!(text, "{REFUSED} {}", self.0.refused.load(Ordering::Relaxed));
        text
    }

    /// Drops all series of a metric that this member no longer reports. Existing handles keep working, but are not
    /// rendered.
    pub fn forget(&self, name: &str) {
        let is_known = self.read().of_name.get(name).is_some_and(|lines| *lines > 0);
        if is_known {
            self.retain(|key| key.name() != name);
        }
    }

    /// Like [`Metrics::forget`], for the series that `keep` rejects.
    pub fn retain(&self, keep: impl Fn(&Key) -> bool) {
        let Known { series, lines, of_name, reserved, .. } = &mut *self.write();
        for (key, dropped) in series.extract_if(|key, _| !keep(key)) {
            if !reserved.contains_key(key.name()) {
                *lines -= dropped.lines();
            }
            if let Some(lines) = of_name.get_mut(key.name()) {
                *lines -= dropped.lines();
            }
        }
    }

    /// Whether [`Metrics::text`] has this line. For tests.
    pub fn says(&self, line: &str) -> bool {
        self.text().lines().any(|found| found == line)
    }

    fn read(&self) -> RwLockReadGuard<'_, Known> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.0.known.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Known> {
        self.0.known.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn describe(&self, name: KeyName, help: SharedString) {
        self.write().help.entry(name.as_str().to_owned()).or_insert_with(|| help.to_string());
    }

    /// The series for `key`, created by `new` if necessary. `None` if the limit is reached.
    fn series(&self, key: &Key, new: impl FnOnce() -> Series) -> Option<Series> {
        if let Some(series) = self.read().series.get(key) {
            return Some(series.clone());
        }
        let mut known = self.write();
        if let Some(series) = known.series.get(key) {
            return Some(series.clone());
        }
        let series = new();
        let of_name = known.of_name.get(key.name()).copied().unwrap_or_default() + series.lines();
        let (lines, of_name_max) = match known.reserved.get(key.name()) {
            Some(series_max) => (known.lines, series_max * series.lines()),
            None => (known.lines + series.lines(), LINES_OF_NAME_MAX),
        };
        if of_name > of_name_max || lines > LINES_MAX {
            self.0.refused.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        known.lines = lines;
        known.of_name.insert(key.name().to_owned(), of_name);
        known.series.insert(key.clone(), series.clone());
        Some(series)
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl Recorder for Metrics {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(name, help);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(name, help);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(name, help);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match self.series(key, || Series::Counter(Arc::default())) {
            Some(Series::Counter(count)) => Counter::from_arc(count),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        match self.series(key, || Series::Gauge(Arc::default())) {
            Some(Series::Gauge(bits)) => Gauge::from_arc(bits),
            _ => Gauge::noop(),
        }
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        match self.series(key, || Series::Histogram(Arc::new(Buckets::of(key.name())))) {
            Some(Series::Histogram(buckets)) => Histogram::from_arc(buckets),
            _ => Histogram::noop(),
        }
    }
}

impl Series {
    fn kind(&self) -> &'static str {
        match self {
            Series::Counter(_) => "counter",
            Series::Gauge(_) => "gauge",
            Series::Histogram(_) => "histogram",
        }
    }

    fn lines(&self) -> usize {
        match self {
            Series::Counter(_) | Series::Gauge(_) => 1,
            Series::Histogram(buckets) => buckets.counts.len() + 2,
        }
    }

    /// Each label in `labels` is followed by a comma.
    fn write(&self, text: &mut String, name: &str, labels: &str) {
        let braces = match labels.trim_end_matches(',') {
            "" => String::new(),
            labels => format!("{{{labels}}}"),
        };
        // Writing to a `String` never fails.
        let _ = match self {
            Series::Counter(count) => writeln!(text, "{name}{braces} {}", count.load(Ordering::Relaxed)),
            Series::Gauge(bits) => writeln!(text, "{name}{braces} {}", f64::from_bits(bits.load(Ordering::Relaxed))),
            Series::Histogram(buckets) => {
                let mut below = 0;
                let bounds = buckets.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
                for (bound, count) in bounds.zip(&buckets.counts) {
                    below += count.load(Ordering::Relaxed);
                    let _ = writeln!(text, "{name}_bucket{{{labels}le=\"{bound}\"}} {below}");
                }
                let sum = f64::from_bits(buckets.sum.load(Ordering::Relaxed));
                writeln!(text, "{name}_sum{braces} {sum}\n{name}_count{braces} {below}")
            }
        };
    }
}

impl Buckets {
    fn of(name: &str) -> Buckets {
        let bounds = if name.ends_with("_seconds") { SECONDS } else { NUMBERS };
        Buckets { bounds, counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(), sum: AtomicU64::new(0) }
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    fn record_many(&self, value: f64, count: usize) {
        // A bucket includes its upper bound.
        let at = self.bounds.partition_point(|bound| *bound < value);
        self.counts[at].fetch_add(count as u64, Ordering::Relaxed);
        GaugeFn::increment(&self.sum, value * count as f64);
    }
}

fn head(text: &mut String, name: &str, help: Option<&str>, kind: &str) {
    if let Some(help) = help {
        let help = help.replace('\\', r"\\").replace('\n', r"\n");
        let _ = writeln!(text, "# HELP {name} {help}");
    }
    let _ = writeln!(text, "# TYPE {name} {kind}");
}

/// Formats each label as `name="value",`.
fn labels<'a>(labels: impl Iterator<Item = &'a Label>) -> String {
    let mut text = String::new();
    for label in labels {
        let _ = write!(text, "{}={},", label.key(), quoted(label.value()));
    }
    text
}

/// Quotes and escapes a label value.
pub fn quoted(value: &str) -> String {
    format!("\"{}\"", value.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(metrics: &Metrics) -> Vec<String> {
        metrics.text().lines().map(str::to_owned).collect()
    }

    #[test]
    fn metrics_are_written_in_prometheus_format() {
        let metrics = Metrics::default();
        let bound = metrics.record(|| {
            metrics::describe_counter!("asked_total", "Questions\nasked");
            metrics::counter!("asked_total", "who" => "a\"b\\c\nd").increment(2);
            metrics::gauge!("waiting").set(1.5);
            metrics::histogram!("took_seconds", "of" => "x").record(0.005);
            metrics::histogram!("took_seconds", "of" => "x").record(99.0);
            metrics::counter!("asked_total", "who" => "e")
        });
        // A handle works from any thread.
        std::thread::spawn(move || bound.increment(3)).join().unwrap();
        let lines = lines(&metrics);
        for line in [
            r"# HELP asked_total Questions\nasked",
            "# TYPE asked_total counter",
            r#"asked_total{who="a\"b\\c\nd"} 2"#,
            r#"asked_total{who="e"} 3"#,
            "# TYPE waiting gauge",
            "waiting 1.5",
            "# TYPE took_seconds histogram",
            r#"took_seconds_bucket{of="x",le="0.001"} 0"#,
            r#"took_seconds_bucket{of="x",le="0.005"} 1"#,
            r#"took_seconds_bucket{of="x",le="60"} 1"#,
            r#"took_seconds_bucket{of="x",le="+Inf"} 2"#,
            r#"took_seconds_sum{of="x"} 99.005"#,
            r#"took_seconds_count{of="x"} 2"#,
        ] {
            assert_eq!(lines.iter().filter(|found| *found == line).count(), 1, "{line}\n{lines:#?}");
        }
    }

    #[test]
    fn members_in_one_process_have_separate_metrics_and_none_outside() {
        let (one, other) = (Metrics::default(), Metrics::default());
        one.record(|| metrics::counter!("beats_total").increment(1));
        other.record(|| metrics::counter!("beats_total").increment(5));
        metrics::counter!("beats_total").increment(100);
        assert!(lines(&one).contains(&"beats_total 1".to_owned()));
        assert!(lines(&other).contains(&"beats_total 5".to_owned()));
    }

    #[test]
    fn the_number_of_series_is_bounded() {
        let metrics = Metrics::default();
        metrics.record(|| {
            for number in 0..LINES_OF_NAME_MAX + 3 {
                metrics::counter!("many_total", "number" => number.to_string()).increment(1);
            }
            metrics::counter!("other_total").increment(1);
            // Existing series keep counting.
            metrics::counter!("many_total", "number" => "0").increment(1);
        });
        let lines = lines(&metrics);
        assert!(lines.contains(&r#"many_total{number="0"} 2"#.to_owned()));
        assert!(lines.contains(&format!("{REFUSED} 3")));
        assert_eq!(lines.iter().filter(|line| line.starts_with("many_total")).count(), LINES_OF_NAME_MAX);
        assert!(lines.contains(&"other_total 1".to_owned()), "others have their place");
    }

    #[test]
    fn a_reserved_metric_has_its_own_limit() {
        let metrics = Metrics::default();
        metrics.reserve("took_seconds", 1_000);
        metrics.record(|| {
            for number in 0..1_002 {
                metrics::histogram!("took_seconds", "number" => number.to_string()).record(1.0);
            }
            metrics::counter!("other_total").increment(1);
        });
        assert!(metrics.says(&format!("{REFUSED} 2")));

        metrics.forget("took_seconds");
        assert!(metrics.says("other_total 1"));
    }

    #[test]
    fn forgotten_name_frees_capacity_for_its_next_series() {
        let metrics = Metrics::default();
        let fill = |of: &'static str| {
            metrics.record(|| {
                for number in 0..LINES_OF_NAME_MAX {
                    metrics::gauge!("nodes", "of" => of, "number" => number.to_string()).set(1.0);
                }
                metrics::counter!("beats_total").increment(1);
            });
        };
        fill("one");
        metrics.forget("nodes");
        metrics.forget("nodes");
        assert!(!metrics.text().contains("nodes"), "{}", metrics.text());
        fill("other");
        for line in [r#"nodes{of="other",number="0"} 1"#, "beats_total 2", &format!("{REFUSED} 0")] {
            assert!(metrics.says(line), "{line}");
        }
    }
}
