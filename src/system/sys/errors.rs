//! Formats errors for people. An error keeps its source as it propagates, and is formatted once, where it is shown,
//! logged or sent.

use std::error::Error;

/// The source of an error: a parser, network or system error, or a message.
pub type Cause = Box<dyn Error + Send + Sync>;

/// Guards against a cyclic chain of sources.
const DEPTH_MAX: usize = 16;

/// Formats the error and its sources on one line, without repetition: `cannot write a.json: No space left on device`.
pub fn in_one_line(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in causes(error) {
        let cause = cause.to_string();
        let cause = cause.trim();
        // Many errors already include their source in their message.
        if !text.contains(cause) {
            text = format!("{text}: {cause}");
        }
    }
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

/// The innermost source of an error.
pub fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    causes(error).last().unwrap_or(error)
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(error.source(), |cause| (**cause).source()).take(DEPTH_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Layer {
        text: &'static str,
        source: Option<Box<Layer>>,
    }

    fn layers(texts: &[&'static str]) -> Layer {
        let (text, below) = texts.split_first().expect("at least one");
        Layer { text, source: (!below.is_empty()).then(|| Box::new(layers(below))) }
    }

    #[test]
    fn error_prints_each_cause_once() {
        let error = layers(&["cannot start n1", "cannot write a.json: disk full", "disk full\n"]);
        assert_eq!(in_one_line(&error), "cannot start n1: cannot write a.json: disk full");
        assert_eq!(in_one_line(&layers(&["line one\n  line two"])), "line one line two");
        assert_eq!(root_cause(&error).to_string(), "disk full\n");
        assert_eq!(root_cause(&layers(&["alone"])).to_string(), "alone");
    }
}
