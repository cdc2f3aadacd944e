//! Picks the lines of a log that most likely say why a program has exited.
//!
//! Pure. Python prints its message after the stack trace; Node.js, Java, Go and Ruby print it first.

const LINES_MAX: usize = 3;
const LINE_CHARS_MAX: usize = 300;

/// The end of a log as one line, or `None` if the log is empty.
pub fn of(log: &str) -> Option<String> {
    let all: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    let mut lines: Vec<&str> = all.iter().copied().filter(|line| !is_trace(line)).collect();
    if lines.is_empty() {
        lines = all;
    }

    let mut last = lines.split_off(lines.len().saturating_sub(LINES_MAX));
    if !last.iter().any(|line| is_message(line))
        && let Some(message) = lines.into_iter().rfind(|line| is_message(line))
    {
        last.splice(..1, [message, "..."]);
    }

    let last: Vec<String> = last.iter().map(|line| line.trim().chars().take(LINE_CHARS_MAX).collect()).collect();
    (!last.is_empty()).then(|| last.join(" / "))
}

fn is_trace(line: &str) -> bool {
    let text = line.trim_start();
    let is_frame = text != line && ["at ", "from ", "File \"", "... "].iter().any(|start| text.starts_with(start));
    is_frame || text.starts_with("Node.js v") || !text.contains(char::is_alphanumeric)
}

fn is_message(line: &str) -> bool {
    let lowercase = line.to_lowercase();
    !line.starts_with(char::is_whitespace)
        && ["error", "exception", "panic", "fatal"].iter().any(|word| lowercase.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_log_lines_skip_empty_lines() {
        assert_eq!(of("a\nb\n\n  c\nd\n\n").as_deref(), Some("b / c / d"));
        assert_eq!(of("\n \n"), None);
        let long = "ü".repeat(LINE_CHARS_MAX + 9);
        assert_eq!(of(&long).map(|words| words.chars().count()), Some(LINE_CHARS_MAX));
    }

    #[test]
    fn the_message_of_a_stack_trace_is_kept() {
        for log in [
            "Error: no database\n    at a (a.js:1)\n    at b (b.js:2) {\n  errno: -1,\n  code: 'E',\n  port: 1\n}\n\nNode.js v22.1.0",
            "panic: no database\n\ngoroutine 1 [running]:\nmain.a()\n\t/a.go:1\nmain.main()\n\t/a.go:2",
            "Traceback (most recent call last):\n  File \"a.py\", line 1\n    a()\nKeyError: no database",
        ] {
            assert!(of(log).unwrap().contains("no database"), "{log}");
        }
    }
}
