//! The demo's plain output: one timestamped line per event, and the final table.

use std::time::Duration;

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

use super::core::{Show, ms};
use super::tally::Tally;
use super::visitor::{PERIOD, TIMEOUT};

/// `[  1.234 s] text`.
pub fn line(at: Duration, text: &str) -> String {
    format!("[{:>7.3} s] {text}", at.as_secs_f64())
}

/// Formats the measurements. If `columns` is set, long cells wrap to fit.
pub fn table(show: &Show, columns: Option<u16>) -> String {
    let mut table = Table::new();
    if let Some(columns) = columns {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(columns);
    }
    table.load_style(presets::UTF8_HORIZONTAL_ONLY);
    table.set_header(["What happened", "Pods lost", "Until", "Measured"]);
    for watch in &show.stopwatches {
        let pods = if watch.pods == 0 { "-".to_owned() } else { watch.pods.to_string() };
        let took = watch.took.map_or_else(|| "not reached".to_owned(), ms);
        table.add_row([watch.title.clone(), pods, watch.until.clone(), took]);
    }
    for column in [1, 3] {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.to_string()
}

/// Formats the visitor's counts, and explains them.
pub(super) fn requests(tally: Tally) -> String {
    format!(
        "{tally}\n\n\
         A visitor sent a GET every {}, to each node's Ingress in turn. It failed\n\
         without a pod's 200 response within {} s. A request that enters at a dead node is\n\
         lost. Like a load balancer, the visitor repeated it once at another node, when\n\
         the cluster reported the death or the connection closed.",
        ms(PERIOD),
        TIMEOUT.as_secs()
    )
}

pub(super) const SUSPENDED: &str = "The demo was suspended, and measured no requests meanwhile.";

/// Explains what the measurements do and do not show.
pub const HONESTY: &str = "\
Each result is one run on this machine: elapsed time from just before the fault\n\
(or the start) until an API client saw the result. All nodes are processes on\n\
one machine, with no network between them. An unplugged node's processes are\n\
frozen until its restart kills them, and its disk loses nothing.\n\
`phalanx bench failover` repeats the measurements and reports percentiles.";

#[cfg(test)]
mod tests {
    use super::super::core::Event;
    use super::*;

    #[test]
    fn the_table_marks_milestones_that_were_not_reached() {
        let mut show = Show::new(3);
        show.apply(Event::Kill { node: "n1".into(), leader: true }, Duration::ZERO);
        show.apply(Event::Written, Duration::from_millis(120));
        let text = table(&show, None);
        assert!(text.contains("not reached") && text.contains("120 ms") && text.contains("leader n1 killed"), "{text}");
    }

    #[test]
    fn the_final_output_fits_in_80_columns() {
        let mut show = Show::new(20);
        show.apply(Event::Kill { node: "n1".into(), leader: true }, Duration::ZERO);
        show.apply(Event::Restart(vec!["n4".into(), "n1".into()]), Duration::ZERO);
        let text = table(&show, Some(80));
        let requests = requests(Tally::default());
        let widest = text.lines().chain(HONESTY.lines()).chain(requests.lines()).map(|line| line.chars().count()).max();
        assert!(widest <= Some(80), "{text}");
        assert!(text.contains("n4 and n1 started again") && text.contains("no extra pods"), "{text}");
        assert!(table(&show, None).lines().any(|line| line.chars().count() > 80));
    }

    #[test]
    fn lines_carry_their_time() {
        assert_eq!(line(Duration::from_millis(1234), "x"), "[  1.234 s] x");
    }
}
