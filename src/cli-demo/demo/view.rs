//! The demo's live view: nodes with their pods, requests, stopwatches and events.
//!
//! Only draws a [`Show`] and the visitor's counts. Always restores the terminal on exit.

use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event as Input, KeyCode, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Paragraph};
use tokio_util::sync::CancellationToken;

use super::core::{Node, Show, ms};
use super::tally::Tally;

/// Time between two frames.
const FRAME: Duration = Duration::from_millis(40);
/// Total spacing between and around the words in a node's title.
const TITLE_SPACES: usize = 3;

/// Draws until `done`; `q`, Esc and Ctrl-C cancel `quit`. Blocks: needs a thread of its own.
pub fn run(show: &Mutex<Show>, begun: Instant, quit: &CancellationToken, done: &CancellationToken) -> io::Result<()> {
    run_with_requests(show, Tally::default, begun, quit, done)
}

/// Like [`run`], and also draws the counts that `tally` returns.
pub(super) fn run_with_requests(
    show: &Mutex<Show>,
    tally: impl Fn() -> Tally,
    begun: Instant,
    quit: &CancellationToken,
    done: &CancellationToken,
) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let result: io::Result<()> = (|| {
        while !done.is_cancelled() {
            // Draw from a copy, so that the lock is not held meanwhile.
            let picture = show.lock().clone();
            terminal.draw(|frame| draw(frame, &picture, tally(), begun.elapsed(), quit.is_cancelled()))?;
            if event::poll(FRAME)?
                && let Input::Key(key) = event::read()?
                && key.kind == KeyEventKind::Press
            {
                let ctrl_c = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
                if ctrl_c || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc) {
                    quit.cancel();
                }
            }
        }
        Ok(())
    })();
    // `restore` panics on a closed terminal, and the cluster still has to be stopped.
    result.and(ratatui::try_restore())
}

fn draw(frame: &mut Frame<'_>, show: &Show, tally: Tally, now: Duration, quitting: bool) {
    let watches = u16::try_from(show.stopwatches.len()).unwrap_or(u16::MAX).clamp(1, 6);
    let [head, requests, nodes, clocks, feed, foot] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(1),
        Constraint::Min(8),
        Constraint::Length(watches + 2),
        Constraint::Min(5),
        Constraint::Length(1),
    ])
    .areas(frame.area());

    let ready = show.board.ready();
    let color = if ready >= show.replicas { Color::Green } else { Color::Yellow };
    let title = Line::from(vec![
        Span::styled(" PHALANX ", Style::new().fg(Color::Black).bg(Color::Cyan).add_modifier(Modifier::BOLD)),
        Span::raw(format!("  {:>6.1} s  ", now.as_secs_f64())),
        Span::styled(format!("{ready}/{} Ready", show.replicas), Style::new().fg(color).add_modifier(Modifier::BOLD)),
        Span::raw(format!("  {}", show.act)),
    ]);
    frame.render_widget(Paragraph::new(title), head);
    draw_requests(frame, tally, requests);

    let columns = Layout::horizontal(show.nodes.iter().map(|_| Constraint::Fill(1))).split(nodes);
    for (node, area) in show.nodes.iter().zip(columns.iter()) {
        draw_node(frame, show, node, *area);
    }
    draw_clocks(frame, show, now, clocks);
    draw_feed(frame, show, feed);
    let help = if quitting { " stopping everything ..." } else { " q quits and cleans up" };
    frame.render_widget(Paragraph::new(Line::styled(help, Style::new().fg(Color::DarkGray))), foot);
}

fn draw_requests(frame: &mut Frame<'_>, tally: Tally, area: Rect) {
    if tally.sent == 0 {
        return;
    }

    let color = if tally.failed == 0 { Color::Green } else { Color::Red };
    let line = Line::styled(format!(" {tally}"), Style::new().fg(color).add_modifier(Modifier::BOLD));
    frame.render_widget(Paragraph::new(line), area);
}

fn draw_node(frame: &mut Frame<'_>, show: &Show, node: &Node, area: Rect) {
    let killed = show.board.is_killed(&node.name);
    let (state, color) = match (killed, show.board.node_ready(&node.name)) {
        (true, _) => ("KILLED", Color::Red),
        (false, true) => ("Ready", Color::Green),
        (false, false) if !show.board.on(&node.name).is_empty() => ("suspect", Color::Yellow),
        (false, false) => ("starting", Color::Yellow),
    };
    let star = if show.leader.as_deref() == Some(node.name.as_str()) { "★ " } else { "" };
    let role = if node.server { "server " } else { "agent " };
    // If space is short, drop the role rather than the state.
    let words = [star, &*node.name, role, state];
    let wanted = words.iter().map(|word| word.chars().count()).sum::<usize>() + TITLE_SPACES;
    let role = if wanted > usize::from(area.width.saturating_sub(2)) { "" } else { role };
    let block = Block::new().borders(Borders::ALL).border_style(Style::new().fg(color)).title(Line::from(vec![
        Span::styled(format!(" {star}{} ", node.name), Style::new().add_modifier(Modifier::BOLD)),
        Span::styled(format!("{role}{state} "), Style::new().fg(color)),
    ]));
    let pods = show.board.on(&node.name);
    let lines: Vec<Line<'_>> = pods
        .iter()
        .map(|pod| {
            let (sign, color) = match (killed, pod.terminating, pod.ready) {
                (true, _, _) => ("✗", Color::Red),
                (_, true, _) => ("○", Color::DarkGray),
                (_, _, true) => ("●", Color::Green),
                (_, _, false) => ("◐", Color::Yellow),
            };
            // Only the suffix of the name differs between pods.
            let short = pod.name.rsplit('-').next().unwrap_or(&pod.name);
            Line::from(vec![Span::styled(sign, Style::new().fg(color)), Span::raw(format!(" {short}"))])
        })
        .collect();
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

fn draw_clocks(frame: &mut Frame<'_>, show: &Show, now: Duration, area: Rect) {
    let bold = |color| Style::new().fg(color).add_modifier(Modifier::BOLD);
    let lines: Vec<Line<'_>> = show
        .stopwatches
        .iter()
        .map(|watch| {
            let (span, style) = match watch.took {
                Some(took) => (took, bold(Color::Green)),
                None => (now.saturating_sub(watch.started), bold(Color::Yellow)),
            };
            Line::from(vec![
                Span::styled(format!("{:>8}", ms(span)), style),
                Span::raw(format!(" {}: {}", watch.title, watch.until)),
            ])
        })
        .collect();
    let block = Block::new().borders(Borders::ALL).title(" Stopwatch ");
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

fn draw_feed(frame: &mut Frame<'_>, show: &Show, area: Rect) {
    let room = usize::from(area.height.saturating_sub(2));
    let skip = show.feed.len().saturating_sub(room);
    let lines: Vec<Line<'_>> = show
        .feed
        .iter()
        .skip(skip)
        .map(|(at, text)| {
            let style = if text.starts_with("pulling the plug") { Style::new().fg(Color::Red) } else { Style::new() };
            Line::from(vec![
                Span::styled(format!("{:>7.3} ", at.as_secs_f64()), Style::new().fg(Color::DarkGray)),
                Span::styled(text.clone(), style),
            ])
        })
        .collect();
    let block = Block::new().borders(Borders::ALL).title(" Events ");
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

#[cfg(test)]
mod tests {
    use super::super::core::Event;
    use super::*;
    use phalanx_cli_ui::failover::board::{Change, PodSeen};
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    fn picture(show: &Show, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("backend");
        let tally = Tally { sent: 150, ..Tally::default() };
        terminal.draw(|frame| draw(frame, show, tally, Duration::from_millis(1500), false)).expect("drawn");
        terminal.backend().to_string()
    }

    #[test]
    fn nodes_pods_stopwatches_and_events_are_on_the_screen() {
        let mut show = Show::new(1);
        let node = |name: &str, server| Node { name: name.into(), server };
        show.apply(Event::Nodes(vec![node("n1", true), node("n2", false)]), Duration::ZERO);
        show.apply(Event::Leader(Some("n1".into())), Duration::ZERO);
        let pod = PodSeen {
            uid: "u".into(),
            name: "demo-abc-x7f2k".into(),
            node: "n2".into(),
            ready: true,
            version: 1,
            ..PodSeen::default()
        };
        show.apply(Event::Change(Change::Pod(pod)), Duration::ZERO);
        let text = picture(&show, 80, 24);
        for part in ["★ n1", "server", "● x7f2k", "1/1 Ready", "demo-abc-x7f2k Ready on n2", "q quits"] {
            assert!(text.contains(part), "missing {part}:\n{text}");
        }
        show.apply(Event::Kill { node: "n2".into(), leader: false }, Duration::from_millis(500));
        let text = picture(&show, 80, 24);
        for part in ["n2 agent KILLED", "✗ x7f2k", "0/1 Ready", "1.000 s", "150 requests sent, 0 failed"] {
            assert!(text.contains(part), "missing {part}:\n{text}");
        }
    }

    #[test]
    fn five_nodes_show_their_liveness_in_80_columns() {
        let mut show = Show::new(20);
        let node = |name: &str| Node { name: name.into(), server: true };
        show.apply(Event::Nodes(["n1", "n2", "n3", "n4", "n5"].map(node).to_vec()), Duration::ZERO);
        show.apply(Event::Leader(Some("n1".into())), Duration::ZERO);
        show.apply(Event::Restart(vec!["n4".into(), "n1".into()]), Duration::ZERO);
        show.apply(Event::Kill { node: "n1".into(), leader: true }, Duration::ZERO);
        let text = picture(&show, 80, 24);
        for part in
            ["n1 KILLED", "n5 starting", "n4 and n1 started again: nodes Ready, 20/20 pods Ready, no extra pods"]
        {
            assert!(text.contains(part), "missing {part}:\n{text}");
        }
    }

    #[test]
    fn a_tiny_terminal_does_not_panic() {
        let mut show = Show::new(1);
        show.apply(Event::Kill { node: "n2".into(), leader: true }, Duration::ZERO);
        picture(&show, 5, 3);
        picture(&show, 1, 1);
    }
}
