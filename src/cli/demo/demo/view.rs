//! The demo's live view: nodes with their pods, requests, recoveries, stopwatches, events and URLs.
//!
//! Draws the demo's state, and reads the speaker's keys. Always restores the terminal on exit.

use std::io;
use std::time::{Duration, Instant};

use phalanx_cli_ui::console;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event as Input, KeyCode, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Paragraph, Wrap};
use tokio_util::sync::CancellationToken;

use super::core::{Node, Show, ms};
use super::scene::{Mode, Scene};
use super::stage::Stage;
use super::tally::Tally;
use crate::profile;

/// Time between two frames.
const FRAME: Duration = Duration::from_millis(40);
/// Total spacing between and around the words in a node's title.
const TITLE_SPACES: usize = 3;
/// The number of stopwatches on the screen. Earlier ones scroll away.
const STOPWATCHES_SHOWN: usize = 4;

/// Draws until `done`; `q`, Esc and Ctrl-C cancel the stage's `quit`. Blocks: needs a thread of its own.
pub(super) fn run(stage: &Stage, done: &CancellationToken) -> io::Result<()> {
    // The browser reads this file some time after it has started.
    let mut launcher = None;
    let pressed = |key| {
        stage.update(|scene| match key {
            KeyCode::Char(' ') => {
                scene.toggle_pause();
                None
            }
            KeyCode::Char('c') => {
                launcher = console::open(scene.console.as_ref()?);
                launcher.is_none().then(|| "cannot open a browser; copy the console's URL".to_owned())
            }
            _ => None,
        });
    };

    let picture = || {
        let tally = stage.visitor.tally();
        (stage.scene.lock().clone(), tally)
    };
    run_with(picture, pressed, stage.begun, &stage.quit, done)
}

fn run_with(
    picture: impl Fn() -> (Scene, Tally),
    mut pressed: impl FnMut(KeyCode),
    begun: Instant,
    quit: &CancellationToken,
    done: &CancellationToken,
) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let result: io::Result<()> = (|| {
        while !done.is_cancelled() {
            // Draw from a copy, so that the lock is not held meanwhile.
            let (scene, tally) = picture();
            terminal.draw(|frame| draw(frame, &scene, tally, begun.elapsed(), quit.is_cancelled()))?;
            if event::poll(FRAME)?
                && let Input::Key(key) = event::read()?
                && key.kind == KeyEventKind::Press
            {
                let ctrl_c = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
                if ctrl_c || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc) {
                    quit.cancel();
                } else {
                    pressed(key.code);
                }
            }
        }
        Ok(())
    })();
    // `restore` panics on a closed terminal, and the cluster still has to be stopped.
    result.and(ratatui::try_restore())
}

fn draw(frame: &mut Frame<'_>, scene: &Scene, tally: Tally, now: Duration, quitting: bool) {
    let show = &scene.show;
    let links = links(scene);
    let width = usize::from(frame.area().width).max(1);
    let rows = |count: usize| Constraint::Length(u16::try_from(count).unwrap_or(u16::MAX));
    let [head, requests, nodes, recoveries, clocks, feed, addresses, foot] = Layout::vertical([
        rows(1),
        rows(1),
        Constraint::Min(4),
        // A title, and a line for each of the four faults.
        rows(5),
        rows(1 + STOPWATCHES_SHOWN),
        Constraint::Fill(1),
        rows(links.iter().map(|line| line.width().div_ceil(width)).sum()),
        rows(1),
    ])
    .areas(frame.area());

    let ready = show.board.ready();
    let (health, color) = match scene.why_stale() {
        Some(why) => (format!("{why}: the pods' state is unknown"), Color::Red),
        None => (
            format!("{ready}/{} Ready", show.replicas),
            if ready >= show.replicas { Color::Green } else { Color::Yellow },
        ),
    };
    let title = Line::from(vec![
        Span::styled(" PHALANX ", Style::new().fg(Color::Black).bg(Color::Cyan).add_modifier(Modifier::BOLD)),
        Span::raw(format!("  {:>6.1} s  ", now.as_secs_f64())),
        Span::styled(health, Style::new().fg(color).add_modifier(Modifier::BOLD)),
        Span::raw(format!("  {}", show.act)),
    ]);
    frame.render_widget(Paragraph::new(title), head);
    draw_requests(frame, tally, requests);

    let columns = Layout::horizontal(show.nodes.iter().map(|_| Constraint::Fill(1))).split(nodes);
    for (node, area) in show.nodes.iter().zip(columns.iter()) {
        draw_node(frame, scene, node, *area);
    }
    let lines: Vec<Line<'_>> = scene.recoveries.iter().map(|recovery| Line::raw(&recovery.summary)).collect();
    frame.render_widget(Paragraph::new(lines).block(section("Supervision")), recoveries);
    draw_clocks(frame, show, now, clocks);
    draw_feed(frame, show, feed);
    frame.render_widget(Paragraph::new(links).style(Color::Cyan).wrap(Wrap { trim: false }), addresses);

    let (help, color) = match scene.mode {
        _ if quitting => (" stopping everything ...", Color::DarkGray),
        Mode::Paused => (" PAUSED: Space continues, c opens the console, q quits and cleans up", Color::Yellow),
        _ if scene.console.is_none() => (" q quits and cleans up", Color::DarkGray),
        Mode::Playing => (" Space pauses, c opens the console, q quits and cleans up", Color::DarkGray),
        Mode::Staying { .. } => (" c opens the console, q quits and cleans up", Color::DarkGray),
    };
    frame.render_widget(Paragraph::new(Line::styled(help, color)), foot);
}

/// The console's URL has no label, so that it can be copied as whole lines where it wraps.
fn links(scene: &Scene) -> Vec<Line<'static>> {
    let application = scene.application.map(|address| format!("http://{address}/ is the application"));
    [scene.command.clone(), application, scene.console.clone()].into_iter().flatten().map(Line::raw).collect()
}

fn section(title: &str) -> Block<'static> {
    Block::new().borders(Borders::TOP).title(format!("─ {title} "))
}

fn draw_requests(frame: &mut Frame<'_>, tally: Tally, area: Rect) {
    if tally.sent == 0 {
        return;
    }

    let color = if tally.failed == 0 { Color::Green } else { Color::Red };
    let line = Line::styled(format!(" {tally}"), Style::new().fg(color).add_modifier(Modifier::BOLD));
    frame.render_widget(Paragraph::new(line), area);
}

fn draw_node(frame: &mut Frame<'_>, scene: &Scene, node: &Node, area: Rect) {
    let show = &scene.show;
    let is_stale = scene.why_stale().is_some();
    let killed = show.board.is_killed(&node.name);
    let (state, color) = match (killed, show.board.node_ready(&node.name)) {
        (true, _) => ("KILLED", Color::Red),
        _ if is_stale => ("unknown", Color::DarkGray),
        (false, true) => ("Ready", Color::Green),
        (false, false) if show.board.nodes().any(|known| known == node.name) => ("suspect", Color::Yellow),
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
                _ if is_stale => ("?", Color::DarkGray),
                (_, true, _) => ("○", Color::DarkGray),
                (_, _, true) => ("●", Color::Green),
                (_, _, false) => ("◐", Color::Yellow),
            };
            // Only the suffix of the name differs between pods.
            let short = pod.name.rsplit('-').next().unwrap_or(&pod.name);
            Line::from(vec![Span::styled(sign, Style::new().fg(color)), Span::raw(format!(" {short}"))])
        })
        .collect();

    let mut paragraph = Paragraph::new(lines.clone());
    if lines.len() > usize::from(block.inner(area).height) {
        // Drop the names rather than some of the pods.
        let signs: Line<'_> = lines.iter().flat_map(|line| [line.spans[0].clone(), Span::raw(" ")]).collect();
        paragraph = Paragraph::new(signs).wrap(Wrap { trim: true });
    }
    frame.render_widget(paragraph.block(block), area);
}

fn draw_clocks(frame: &mut Frame<'_>, show: &Show, now: Duration, area: Rect) {
    let bold = |color| Style::new().fg(color).add_modifier(Modifier::BOLD);
    let lines: Vec<Line<'_>> = show
        .stopwatches
        .iter()
        .skip(show.stopwatches.len().saturating_sub(STOPWATCHES_SHOWN))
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
    let block =
        section(if profile::IS_DEVELOPMENT { "Stopwatch (development build, not optimized)" } else { "Stopwatch" });
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

fn draw_feed(frame: &mut Frame<'_>, show: &Show, area: Rect) {
    let room = usize::from(area.height.saturating_sub(1));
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
    let block = section("Events");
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
        terminal
            .draw(|frame| draw(frame, &Scene::new(show.clone()), tally, Duration::from_millis(1500), false))
            .expect("drawn");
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
    fn nothing_is_ready_without_a_quorum() {
        let mut show = Show::new(1);
        show.nodes = ["n1", "n2", "n3"].map(|name| Node { name: name.into(), server: true }).to_vec();
        show.board.apply(Change::Node { name: "n3".into(), ready: true, version: 1 });
        show.board.apply(Change::Pod(PodSeen { node: "n3".into(), ready: true, version: 2, ..PodSeen::default() }));

        show.board.kill("n1");
        assert!(picture(&show, 80, 24).contains("1/1 Ready"));

        show.board.kill("n2");
        let text = picture(&show, 80, 24);
        assert!(text.contains("No quorum") && !text.contains("Ready") && !text.contains('●'), "{text}");
    }

    #[test]
    fn a_tiny_terminal_does_not_panic() {
        let mut show = Show::new(1);
        show.apply(Event::Kill { node: "n2".into(), leader: true }, Duration::ZERO);
        picture(&show, 5, 3);
        picture(&show, 1, 1);
    }
}
