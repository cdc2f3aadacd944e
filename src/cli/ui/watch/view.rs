//! Draws a [`Screen`] on the terminal: the wall, tables, text and the input line.
//!
//! Passes key presses to the screen and its side effects to the caller. Always restores the terminal on exit.

use std::io::{self, Read, Seek, Write};
use std::process::Command;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use phalanx_cli_base::text::ms;
use phalanx_cli_base::text::{harmless, human_duration};
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event as Input, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Paragraph, Wrap};
use tokio::sync::mpsc::Sender;

use super::core::{Effect, Screen, Typing};
use super::page::{Page, Row, Source};
use super::table;

/// Time between two frames.
const FRAME: Duration = Duration::from_millis(50);
/// Number of recent node failures shown below the wall.
const DEATHS_SHOWN: u16 = 5;
/// The size of a wall panel in characters, including its border.
const PANEL_WIDTH: u16 = 26;
const PANEL_HEIGHT: u16 = 5;
/// The title line and the status line.
const HEAD_AND_FOOT: u16 = 2;

/// Draws until the user quits. `call` builds a `phalanx` command from arguments. This blocks, so it needs its own
/// thread.
pub fn run(
    screen: &Mutex<Screen>,
    begun: Instant,
    effects: &Sender<Effect>,
    call: impl Fn(&[String]) -> io::Result<Command>,
) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let result: io::Result<()> = (|| {
        loop {
            terminal.draw(|frame| {
                let mut screen = screen.lock();
                fit(&mut screen, frame.area());
                draw(frame, &screen, begun.elapsed());
            })?;
            if !event::poll(FRAME)? {
                continue;
            }
            let Input::Key(key) = event::read()? else { continue };
            if key.kind != KeyEventKind::Press {
                continue;
            }
            let ctrl = key.modifiers.contains(KeyModifiers::CONTROL);
            let effects_of = screen.lock().key(key.code, ctrl, begun.elapsed());
            for effect in effects_of {
                match effect {
                    Effect::Quit => return Ok(()),
                    Effect::Take(words) => {
                        ratatui::restore();
                        let notice = call(&words).and_then(run_in_foreground);
                        terminal = ratatui::try_init()?;
                        screen.lock().notice = notice.unwrap_or_else(|error| error.to_string());
                    }
                    Effect::Copy(text) => {
                        // OSC 52 lets the terminal do the copy, so it reaches the user's clipboard even over SSH.
                        let mut out = io::stdout();
                        write!(out, "\u{1b}]52;c;{}\u{7}", STANDARD.encode(text))?;
                        out.flush()?;
                    }
                    // If the receiver is gone, the command is ending.
                    effect => {
                        if effects.blocking_send(effect).is_err() {
                            return Ok(());
                        }
                    }
                }
            }
        }
    })();
    ratatui::restore();
    result
}

/// Runs a command in the foreground. Returns its error message, which the next frame would erase.
fn run_in_foreground(mut command: Command) -> io::Result<String> {
    let mut complaints = tempfile::tempfile()?;
    if command.stderr(complaints.try_clone()?).status()?.success() {
        return Ok(String::new());
    }
    let mut notice = Vec::new();
    complaints.rewind()?;
    complaints.read_to_end(&mut notice)?;
    Ok(String::from_utf8_lossy(&notice).trim().replace('\n', "; "))
}

/// Updates the screen with the available size.
fn fit(screen: &mut Screen, area: Rect) {
    screen.columns = usize::from((area.width / PANEL_WIDTH).max(1));
    if let Some(help) = &mut screen.help {
        help.fit(usize::from(area.width), usize::from(area.height.saturating_sub(HEAD_AND_FOOT)));
    }
    let page = screen.top_mut();
    let around = HEAD_AND_FOOT + u16::from(!matches!(page.source, Source::Text(_)));
    page.fit(usize::from(area.width), usize::from(area.height.saturating_sub(around)).max(1));
}

fn bold(color: Color) -> Style {
    Style::new().fg(color).add_modifier(Modifier::BOLD)
}

fn draw(frame: &mut Frame<'_>, screen: &Screen, now: Duration) {
    let areas = Layout::vertical([Constraint::Length(1), Constraint::Min(1), Constraint::Length(1)]);
    let [head, body, foot] = areas.areas(frame.area());
    frame.render_widget(Paragraph::new(title(screen, now, usize::from(head.width))), head);
    let page = screen.top();
    let mut hidden = 0;
    if let Some(help) = &screen.help {
        let lines = help.seen(usize::from(body.width), usize::from(body.height));
        frame.render_widget(Paragraph::new(lines.into_iter().map(Line::raw).collect::<Vec<_>>()), body);
    } else if page.source == Source::Wall {
        draw_wall(frame, screen, now, body);
    } else {
        hidden = draw_page(frame, page, body);
    }
    frame.render_widget(Paragraph::new(last_line(screen, hidden)), foot);
}

/// Returns the title line. If it is too long, the parts about nodes are dropped first.
fn title(screen: &Screen, now: Duration, width: usize) -> Line<'static> {
    let (wall, page) = (&screen.wall, screen.top());
    let (ready, all) = (wall.board.ready(), wall.replicas());
    let color = if ready >= all { Color::Green } else { Color::Yellow };
    let spans = vec![
        Span::styled(" PHALANX ", Style::new().fg(Color::Black).bg(Color::Cyan).add_modifier(Modifier::BOLD)),
        match wall.stale {
            Some(why) => Span::styled(format!("  {why}: pods unknown"), bold(Color::Red)),
            None => Span::styled(format!("  {ready}/{all} Ready"), bold(color)),
        },
    ];
    let mut machines = vec![Span::raw(match wall.leader.as_str() {
        "" => String::new(),
        leader => format!("  {leader} leads"),
    })];
    if let Some(run) = wall.runs.front() {
        let (time, color, relation) = match run.took {
            Some(took) => (took, Color::Green, "to recover after"),
            None => (now.saturating_sub(run.at), Color::Red, "since"),
        };
        machines.push(Span::styled(format!("  {}", ms(time)), bold(color)));
        machines.push(Span::raw(format!(" {relation} {}", run.summary())));
    }
    let mut own = Vec::new();
    if page.source != Source::Wall {
        let within = match &page.source {
            // Cluster-scoped objects have no namespace.
            Source::Table { namespace, .. } if page.rows.first().is_none_or(|row| !row.namespace.is_empty()) => {
                format!(" ({})", namespace.as_deref().unwrap_or("all namespaces"))
            }
            _ => String::new(),
        };
        own.push(Span::raw(format!("  │ {}{within} {}", page.title, page.shown().len())));
        let letters = |spans: &[Span<'_>]| spans.iter().map(Span::width).sum::<usize>();
        while !machines.is_empty() && letters(&spans) + letters(&machines) + letters(&own) > width {
            machines.pop();
        }
    }
    Line::from([spans, machines, own].concat())
}

/// Returns the status line. `hidden` is the number of table columns that do not fit.
fn last_line(screen: &Screen, hidden: usize) -> Line<'_> {
    let page = screen.top();
    if let Some(help) = &screen.help {
        return Line::styled(help.advice(), Style::new().fg(Color::DarkGray));
    }
    if let Some((question, _)) = &screen.asked {
        return Line::styled(format!(" {question} y: yes, any other key: no"), bold(Color::Red));
    }
    if let Some((typing, text)) = &screen.typing {
        let prompt = match typing {
            Typing::Command => ":",
            Typing::Filter => "/",
            Typing::Replicas => "replicas: ",
            Typing::Image => "image, or CONTAINER=IMAGE: ",
            Typing::Ports => "ports, such as 8080:80: ",
            Typing::Job => "name of the job: ",
        };
        let rest = if *typing == Typing::Command { screen.lines.rest(text) } else { "" };
        return Line::from(vec![
            Span::styled(format!("{prompt}{text}█"), bold(Color::Cyan)),
            Span::styled(rest, Style::new().fg(Color::DarkGray)),
        ]);
    }
    if !screen.notice.is_empty() {
        return Line::styled(harmless(&screen.notice).into_owned(), Style::new().fg(Color::Yellow));
    }
    if !page.trouble.is_empty() {
        return Line::styled(harmless(&page.trouble).into_owned(), Style::new().fg(Color::Red));
    }
    let mut filter =
        if page.filter.is_empty() { String::new() } else { format!(" filter \"{}\" (Esc: all) ", page.filter) };
    if page.troubled {
        filter.push_str(" only unhealthy (Ctrl-Z: all) ");
    }
    if hidden > 0 {
        filter.push_str(&format!(" {hidden} more in a wider window "));
    }
    let spaces = screen.lines.spaces.iter().enumerate().filter(|_| matches!(page.source, Source::Table { .. }));
    let spaces: String = spaces.map(|(at, name)| format!("  {} {name}", at + 1)).collect();
    Line::styled(format!("{filter} ? help  : type  / filter  q back{spaces}"), Style::new().fg(Color::DarkGray))
}

fn draw_wall(frame: &mut Frame<'_>, screen: &Screen, now: Duration, area: Rect) {
    let machines = screen.wall.machines();
    let deaths = screen.wall.runs.len() + screen.wall.past.len();
    let runs = u16::try_from(deaths).unwrap_or(u16::MAX).min(DEATHS_SHOWN);
    let asked = u16::from(screen.probe.is_some());
    let advice: Vec<String> = screen.wall.advice.iter().map(|advice| harmless(advice).into_owned()).collect();
    // Lines break between words, so assume that part of each is unused.
    let width = usize::from(area.width - area.width / 10).max(1);
    let advised = advice.iter().map(|advice| advice.chars().count().div_ceil(width)).sum::<usize>();
    let parts = Layout::vertical([
        Constraint::Min(1),
        Constraint::Length(u16::try_from(advised).unwrap_or(u16::MAX)),
        Constraint::Length(asked),
        Constraint::Length(runs),
    ]);
    let [panels, summary, answers, past] = parts.areas(area);
    let advice: Vec<Line<'_>> = advice.into_iter().map(|advice| Line::styled(advice, bold(Color::Yellow))).collect();
    frame.render_widget(Paragraph::new(advice).wrap(Wrap { trim: true }), summary);
    if let Some(probe) = &screen.probe {
        let color = if probe.failed == 0 { Color::Green } else { Color::Red };
        let summary = format!("  {}", harmless(&probe.summary(now)));
        frame.render_widget(Paragraph::new(Line::styled(summary, bold(color))), answers);
    }
    let chosen = screen.pages[0].chosen.min(machines.len().saturating_sub(1));
    let rows = usize::from((panels.height / PANEL_HEIGHT).max(1));
    // Scroll by whole rows of panels, so that the selected one is visible.
    let first = (chosen / screen.columns).saturating_sub(rows - 1) * screen.columns;
    for (at, name) in machines.iter().enumerate().skip(first).take(rows * screen.columns) {
        let place = at - first;
        let (column, row) = (place % screen.columns, place / screen.columns);
        let corner = |at: usize, size: u16| u16::try_from(at).unwrap_or(u16::MAX).saturating_mul(size);
        let place = Rect::new(
            panels.x.saturating_add(corner(column, PANEL_WIDTH)),
            panels.y.saturating_add(corner(row, PANEL_HEIGHT)),
            PANEL_WIDTH,
            PANEL_HEIGHT,
        );
        draw_machine(frame, screen, name, at == chosen, place.intersection(panels));
    }
    let lines: Vec<Line<'_>> = screen
        .wall
        .runs
        .iter()
        .map(|run| {
            let (time, color) = match run.took {
                Some(took) => (ms(took), Color::Green),
                None if run.gave_up => ("not recovered".to_owned(), Color::Red),
                None => (ms(now.saturating_sub(run.at)), Color::Yellow),
            };
            let steps = Some(run.steps()).filter(|steps| !steps.is_empty());
            let steps = steps.map_or_else(String::new, |steps| format!("; {steps}"));
            let outcome = if run.took.is_some() { " → all Ready again" } else { "" };
            let what = format!("  {}{outcome}{steps}", run.summary());
            Line::from(vec![Span::styled(format!("{time:>10}"), bold(color)), Span::raw(what)])
        })
        .chain(screen.wall.past.iter().map(|death| {
            let ago = format!("{} ago", human_duration(death.age_s(now)));
            Line::raw(format!("{ago:>10}  {}", harmless(&death.summary)))
        }))
        .collect();
    frame.render_widget(Paragraph::new(lines), past);
}

fn draw_machine(frame: &mut Frame<'_>, screen: &Screen, name: &str, is_chosen: bool, area: Rect) {
    let wall = &screen.wall;
    let lives = wall.board.node_ready(name) && !wall.stopped.contains(name);
    let is_unknown = lives && wall.stale.is_some();
    let color = match (is_unknown, lives) {
        (true, _) => Color::Yellow,
        (_, true) => Color::Green,
        _ => Color::Red,
    };
    let lease = match wall.leases.get(name) {
        _ if is_unknown => "unknown ".to_owned(),
        Some(age_ms) if lives => format!("{age_ms} ms "),
        _ if lives => String::new(),
        _ => "DEAD ".to_owned(),
    };
    let star = if wall.leader == name { "★ " } else { "" };
    let frame_style = if is_chosen { bold(Color::Cyan) } else { Style::new().fg(color) };
    let block = Block::new().borders(Borders::ALL).border_style(frame_style).title(Line::from(vec![
        Span::styled(format!(" {star}{} ", harmless(name)), Style::new().add_modifier(Modifier::BOLD)),
        Span::styled(lease, Style::new().fg(color)),
    ]));
    let note = wall.notes.get(name).filter(|note| !note.is_empty());
    let block = match note {
        Some(note) => block.title_bottom(format!(" {} ", harmless(note))),
        None => block,
    };
    let cells = wall.board.on(name).into_iter().map(|pod| match (lives, pod.terminating, pod.ready) {
        (false, ..) => Span::styled("✗ ", Style::new().fg(Color::Red)),
        _ if is_unknown => Span::styled("? ", Style::new().fg(Color::Yellow)),
        (_, true, _) => Span::styled("○ ", Style::new().fg(Color::DarkGray)),
        (_, _, true) => Span::styled("● ", Style::new().fg(Color::Green)),
        (_, _, false) => Span::styled("◐ ", Style::new().fg(Color::Yellow)),
    });
    let cells = Line::from(cells.collect::<Vec<Span<'_>>>());
    frame.render_widget(Paragraph::new(cells).wrap(Wrap { trim: true }).block(block), area);
}

/// Draws a page, and returns the number of table columns that do not fit.
fn draw_page(frame: &mut Frame<'_>, page: &Page, area: Rect) -> usize {
    let shown = page.shown();
    let is_table = !matches!(page.source, Source::Text(_));
    let room = usize::from(area.height).saturating_sub(usize::from(is_table)).max(1);
    let first = page.chosen.saturating_sub(room - 1);
    let seen = shown.iter().enumerate().skip(first).take(room);
    let (mut lines, mut hidden): (Vec<Line<'_>>, _) = (Vec::with_capacity(room + 1), 0);
    if is_table {
        let rows: Vec<&Row> = seen.clone().map(|(_, row)| *row).collect();
        let table = table::lines(page, &rows, usize::from(area.width));
        hidden = table.hidden;
        lines.push(Line::styled(table.titles, Style::new().fg(Color::Cyan)));
        lines.extend(seen.zip(table.rows).map(|((at, row), line)| {
            let style = if page.is_marked(row) { bold(Color::Yellow) } else { Style::new() };
            let chosen = if at == page.chosen { Modifier::REVERSED } else { Modifier::empty() };
            Line::styled(line, style.add_modifier(chosen))
        }));
    } else if page.wraps {
        lines.extend(page.wrapped(usize::from(area.width), room).into_iter().map(Line::raw));
    } else {
        lines.extend(seen.map(|(_, row)| Line::raw(harmless(&row.cells.concat()).into_owned())));
    }
    frame.render_widget(Paragraph::new(lines), area);
    hidden
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::KeyCode;
    use serde_json::json;

    use super::super::probe::Probe;
    use super::*;
    use crate::failover::board::{Change, PodSeen};

    fn picture(screen: &mut Screen, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("backend");
        fit(screen, Rect::new(0, 0, width, height));
        terminal.draw(|frame| draw(frame, screen, Duration::from_millis(1_500))).expect("drawn");
        terminal.backend().to_string()
    }

    #[track_caller]
    fn has(text: &str, parts: &[&str]) {
        for part in parts {
            assert!(text.contains(part), "missing {part}:\n{text}");
        }
    }

    #[test]
    fn the_wall_shows_machines_pods_and_the_stopwatch() {
        let (mut screen, _) = Screen::new(None, None);
        for (name, version) in [("n1", 1), ("n2", 2)] {
            screen.wall.change(Change::Node { name: name.into(), ready: true, version }, Duration::ZERO);
        }
        let (uid, node) = ("u".to_owned(), "n2".to_owned());
        let pod = PodSeen { uid, node, ready: true, version: 3, ..PodSeen::default() };
        screen.wall.change(Change::Pod(pod), Duration::ZERO);
        screen.wall.leader = "n1".into();
        screen.wall.notes.insert("n2".into(), "delayed by 100 ms".into());
        has(&picture(&mut screen, 80, 20), &["★ n1", "●", "1/1 Ready", "n1 leads", "delayed by 100 ms", "? help"]);
        screen.wall.died("n2", "killed", Duration::from_millis(500));
        has(&picture(&mut screen, 80, 20), &["n2 DEAD", "✗", "0/1 Ready", "1.000 s since n2 was killed with 1 pod"]);
        let nodes = json!([{"name": "n1", "state": "Stopped"}, {"name": "n2", "state": "Unknown"}]);
        let status = json!({"leader": null, "nodes": nodes, "advice": ["nothing can be written: start n1"]});
        screen.wall.status(&status, Duration::from_millis(600));
        has(&picture(&mut screen, 80, 20), &["n1 DEAD", "nothing can be written: start n1"]);
        screen.probe = Some(Probe::of("shop", "web", "80"));
        has(&picture(&mut screen, 80, 20), &["n2 DEAD", "shop/web:80: 0 responses a second, 0 of 0 failed"]);
        screen.key(KeyCode::Char('?'), false, Duration::ZERO);
        has(&picture(&mut screen, 120, 24), &[" everywhere ", "any key closes this help"]);
        screen.key(KeyCode::Char('q'), false, Duration::ZERO);
        assert!(screen.help.is_none());
    }

    #[test]
    fn nothing_is_shown_as_ready_without_a_quorum() {
        let (mut screen, _) = Screen::new(None, None);
        let pod = PodSeen { uid: "u".into(), node: "n1".into(), ready: true, version: 2, ..PodSeen::default() };
        screen.wall.change(Change::Node { name: "n1".into(), ready: true, version: 1 }, Duration::ZERO);
        screen.wall.change(Change::Pod(pod), Duration::ZERO);
        let nodes = json!([{"name": "n1", "state": "Ready"}]);

        screen.wall.status(&json!({"leader": null, "nodes": nodes, "servers": {"spare": -1}}), Duration::ZERO);
        let stale = picture(&mut screen, 80, 20);
        has(&stale, &["no quorum: pods unknown", "n1 unknown"]);
        assert!(!stale.contains("Ready") && !stale.contains('●'), "{stale}");

        screen.wall.unanswered();
        has(&picture(&mut screen, 80, 20), &["cluster unavailable: pods unknown"]);

        screen.wall.status(&json!({"leader": "n1", "nodes": nodes, "servers": {"spare": 0}}), Duration::ZERO);
        has(&picture(&mut screen, 80, 20), &["1/1 Ready", "●"]);
    }

    #[test]
    fn a_stopped_stopwatch_shows_the_recovery_time() {
        let (mut screen, _) = Screen::new(None, None);
        screen.wall.change(Change::Node { name: "n1".into(), ready: true, version: 1 }, Duration::ZERO);
        screen.wall.died("n1", "killed", Duration::ZERO);
        screen.wall.change(Change::Node { name: "n1".into(), ready: false, version: 2 }, Duration::from_millis(528));

        has(&picture(&mut screen, 80, 20), &["528 ms to recover after n1 was killed"]);
    }

    #[test]
    fn a_small_terminal_has_the_whole_help_and_the_columns_that_matter() {
        let (mut screen, _) = Screen::new(Some("shop".into()), Some("pods"));
        let texts = |words: &str| words.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let cells = texts("web-7d9f8b6c5d-abcde 1/1 Running 0 3d machine-1 12m 34Mi");
        let header = texts("NAME READY STATUS RESTARTS AGE NODE CPU MEM");
        screen.top_mut().fill(header, vec![Row { namespace: "shop".into(), cells, ..Row::default() }]);
        screen.wall.leader = "a-machine-with-a-long-name".into();
        let narrow = picture(&mut screen, 60, 15);
        has(&narrow, &["pods (shop) 1", "RESTARTS", "Running", "3 more in a wider window"]);
        assert!(!narrow.contains("NODE") && !narrow.contains("leads"), "{narrow}");
        has(&picture(&mut screen, 120, 15), &["34Mi", "a-machine-with-a-long-name leads", "  │ pods"]);
        screen.key(KeyCode::Char('?'), false, Duration::ZERO);
        has(&picture(&mut screen, 60, 15), &[" everywhere", "other keys close help"]);
        screen.key(KeyCode::End, false, Duration::ZERO);
        has(&picture(&mut screen, 60, 15), &["suspend or resume it"]);
    }

    #[test]
    fn a_table_is_aligned_and_emits_no_escape_sequences_from_its_cells() {
        let (mut screen, _) = Screen::new(Some("shop".into()), Some("pods"));
        let row = |name: &str| {
            let cells = vec![name.to_owned(), "Running".into()];
            Row { namespace: "shop".into(), cells, ..Row::default() }
        };
        screen.top_mut().fill(vec!["NAME".into(), "STATUS".into()], vec![row("web"), row("\u{1b}[2Jx")]);
        has(
            &picture(&mut screen, 100, 20),
            &["pods (shop) 2", "NAME     STATUS", "web      Running", "^[[2Jx   Running"],
        );
        screen.top_mut().rows.iter_mut().for_each(|row| row.namespace.clear());
        has(&picture(&mut screen, 100, 20), &["pods 2"]);
        screen.lines.types = vec!["services".into()];
        screen.key(KeyCode::Char(':'), false, Duration::ZERO);
        screen.key(KeyCode::Char('s'), false, Duration::ZERO);
        has(&picture(&mut screen, 100, 20), &[":s█ervices"]);
        for (width, height) in [(5, 3), (1, 1)] {
            picture(&mut screen, width, height);
            screen.pages.truncate(1);
            picture(&mut screen, width, height);
        }
    }

    #[test]
    fn a_failed_interactive_command_shows_its_error() {
        let notice = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            run_in_foreground(command).expect("run")
        };
        assert_eq!(notice("echo no shell >&2; echo here >&2; exit 1"), "no shell; here");
        assert_eq!(notice("echo a warning >&2"), "");
    }
}
