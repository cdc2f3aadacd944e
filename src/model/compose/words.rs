//! Splits a command that is written as one string, as Docker Compose does.
//!
//! A shell differs: here `#` starts no comment, and a backslash means the same inside double quotes as outside.

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Split {
    pub words: Vec<String>,
    /// The shell operator at which the command ends early.
    pub operator: Option<char>,
}

/// Returns `None` if a quote is not closed, or the line ends in a backslash.
pub(crate) fn split(line: &str) -> Option<Split> {
    let mut split = Split::default();
    let mut word: Option<String> = None;
    // The character that ends the current quotation or `$(...)`.
    let mut closing = None;

    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, closing) {
            ('\\', None | Some('"')) => word.get_or_insert_default().push(match chars.next()? {
                'n' => '\n',
                't' => '\t',
                other => other,
            }),
            ('"' | '\'', None) => {
                closing = Some(c);
                word.get_or_insert_default();
            }
            ('"' | '\'', Some(quote)) if c == quote => closing = None,
            (' ' | '\t' | '\r' | '\n', None) => split.words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) => {
                // The number in `2>log` belongs to the operator.
                word.take_if(|word| c == '>' && word.bytes().all(|byte| byte.is_ascii_digit()));
                split.operator = Some(c);
                break;
            }
            _ => {
                let word = word.get_or_insert_default();
                closing = match (c, closing) {
                    ('`', None) => Some('`'),
                    ('(', None) if word.ends_with('$') => Some(')'),
                    _ => closing.filter(|end| *end != c),
                };
                word.push(c);
            }
        }
    }

    split.words.extend(word);
    closing.is_none().then_some(split)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_split_as_by_docker() {
        let lines: [(&str, &[&str], Option<char>); 5] = [
            (r#"sh -c "printf 'a\nb\.' \"c\"""#, &["sh", "-c", "printf 'a\nb.' \"c\""], None),
            (r"a\ b 'c\' '' #d", &["a b", "c\\", "", "#d"], None),
            ("a `b c` $(d 'e;')", &["a", "`b c`", "$(d 'e;')"], None),
            ("a 2>log", &["a"], Some('>')),
            ("a 2 && b", &["a", "2"], Some('&')),
        ];
        for (line, words, operator) in lines {
            let words = words.iter().map(|word| word.to_string()).collect();
            assert_eq!(split(line), Some(Split { words, operator }), "{line}");
        }
        assert_eq!(["'a", "a\\", "$(a"].map(split), [None, None, None]);
    }
}
