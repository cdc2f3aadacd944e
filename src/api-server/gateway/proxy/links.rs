//! Rewrites the absolute links in a proxied HTML page so that they go through the proxy.
//!
//! The set of link attributes follows Kubernetes' `apimachinery/pkg/util/proxy/transport.go`. The page is tokenized as
//! it streams (WHATWG HTML, 13.2.5, as far as needed for tags and attributes), and all other bytes are unchanged. Pure.

/// How many bytes of a link are buffered. A longer one, such as an inline image, is classified by its start.
const LINK_BYTES_MAX: usize = 2048;
/// All relevant tag and attribute names are shorter.
const NAME_BYTES_MAX: usize = 16;

const COMMENT_END: &[u8] = b"-->";

/// The location of a proxy, for rewriting links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The proxy's path, such as `/api/v1/namespaces/default/pods/web/proxy`.
    pub path: String,
    /// The `host:port` that the client requested; empty if unknown.
    pub host: String,
    /// The backend's `host:port`; empty if unknown.
    pub behind: String,
}

impl Place {
    /// The rewritten link; `None` if it is relative, points elsewhere, or already goes through the proxy.
    pub fn rewritten(&self, link: &str) -> Option<String> {
        let (before, rest) = match link.split_once("//") {
            Some((scheme, rest)) if is_scheme(scheme) => {
                let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
                let (host, rest) = rest.split_at(end);
                if host.is_empty() {
                    return None;
                }
                if host.eq_ignore_ascii_case(&self.host) {
                    (&link[..link.len() - rest.len()], rest)
                } else if host.eq_ignore_ascii_case(&self.behind) {
                    ("", rest)
                } else {
                    return None;
                }
            }
            _ => ("", link),
        };
        let through =
            rest.strip_prefix(&self.path).is_some_and(|more| more.is_empty() || more.starts_with(['/', '?', '#']));
        let whole = !before.is_empty() || rest.len() < link.len();
        match rest {
            "" if whole => Some(format!("{before}{}/", self.path)),
            _ if !rest.starts_with('/') => None,
            _ if through => (rest.len() < link.len() && before.is_empty()).then(|| rest.to_owned()),
            _ => Some(format!("{before}{}{rest}", self.path)),
        }
    }
}

/// Whether `text` can precede the `//` of a link with a host: it is empty, or a scheme and its colon.
fn is_scheme(text: &str) -> bool {
    match text.strip_suffix(':') {
        Some(scheme) => {
            !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
        }
        None => text.is_empty(),
    }
}

/// Whether this attribute of this tag is a link. Both must be lowercase.
fn is_link(tag: &str, attribute: &str) -> bool {
    matches!(
        (tag, attribute),
        ("a" | "area" | "base" | "link", "href")
            | ("applet" | "object", "codebase")
            | ("audio" | "embed" | "frame" | "iframe" | "img" | "input" | "script" | "source" | "video", "src")
            | ("blockquote" | "del" | "ins" | "q", "cite")
            | ("body", "background")
            | ("button" | "input", "formaction")
            | ("command", "icon")
            | ("form", "action")
            | ("frame" | "iframe" | "img", "longdesc")
            | ("head", "profile")
            | ("html", "manifest")
            | ("img" | "input" | "object", "usemap")
            | ("object", "classid" | "data")
            | ("video", "poster")
    )
}

/// The tokenizer's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
    Text,
    /// After `<`.
    Open,
    /// After `<!` and this many dashes.
    Declaration(u8),
    /// The name of a tag.
    Tag,
    /// Between attributes.
    Between,
    /// The name of an attribute.
    Attribute,
    /// After an attribute's name, before its `=`.
    Named,
    /// After `=`.
    Value,
    /// In a value that ends with this quote, or with whitespace if it is unquoted.
    Within(Option<u8>),
    /// In a comment or raw text: its lowercase terminator, and how many bytes of that have matched.
    Until(&'static [u8], usize),
}

/// A streaming link rewriter for one page.
pub struct Links {
    place: Place,
    at: At,
    tag: String,
    attribute: String,
    /// The buffered start of a link that may need rewriting.
    held: Option<Vec<u8>>,
}

impl Links {
    pub fn new(place: Place) -> Links {
        Links { place, at: At::Text, tag: String::new(), attribute: String::new(), held: None }
    }

    /// Consumes input and returns the output that is ready.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(bytes.len());
        for byte in bytes {
            self.step(*byte, &mut out);
        }
        out
    }

    /// Returns the remaining output at the end of the page.
    pub fn finish(mut self) -> Vec<u8> {
        self.held.take().unwrap_or_default()
    }

    fn step(&mut self, byte: u8, out: &mut Vec<u8>) {
        let blank = byte.is_ascii_whitespace();
        self.at = match self.at {
            At::Text if byte == b'<' => At::Open,
            At::Text => At::Text,
            At::Open => self.opened(byte),
            At::Declaration(0) if byte == b'-' => At::Declaration(1),
            // `<!-->` is a whole comment.
            At::Declaration(1) if byte == b'-' => At::Until(COMMENT_END, 2),
            At::Declaration(_) => At::Text,
            At::Tag | At::Between | At::Attribute | At::Named | At::Value if byte == b'>' => self.end_of_tag(),
            At::Tag | At::Between | At::Attribute if blank || byte == b'/' => match self.at {
                At::Attribute if blank => At::Named,
                _ => At::Between,
            },
            At::Tag => {
                keep(&mut self.tag, byte);
                At::Tag
            }
            At::Attribute | At::Named if byte == b'=' => At::Value,
            At::Named | At::Value if blank => self.at,
            At::Between | At::Named => {
                self.attribute.clear();
                keep(&mut self.attribute, byte);
                At::Attribute
            }
            At::Attribute => {
                keep(&mut self.attribute, byte);
                At::Attribute
            }
            At::Value => {
                self.held = is_link(&self.tag, &self.attribute).then(Vec::new);
                let quote = Some(byte).filter(|byte| matches!(byte, b'"' | b'\''));
                self.at = At::Within(quote);
                return if quote.is_some() { out.push(byte) } else { self.value(byte, out) };
            }
            At::Within(quote) => {
                let ends = quote.map_or(blank || byte == b'>', |quote| quote == byte);
                if !ends {
                    return self.value(byte, out);
                }
                self.release(out);
                if quote.is_none() && byte == b'>' { self.end_of_tag() } else { At::Between }
            }
            At::Until(end, come) => {
                let next = until(end, come, byte);
                if next == At::Between {
                    self.tag.clear();
                }
                next
            }
        };
        out.push(byte);
    }

    fn opened(&mut self, byte: u8) -> At {
        self.tag.clear();
        match byte {
            b'<' => At::Open,
            b'!' => At::Declaration(0),
            // An end tag gets no name here, so it has no links.
            b'/' => At::Between,
            _ if byte.is_ascii_alphabetic() => {
                keep(&mut self.tag, byte);
                At::Tag
            }
            _ => At::Text,
        }
    }

    fn end_of_tag(&self) -> At {
        match self.tag.as_str() {
            "script" => At::Until(b"</script", 0),
            "style" => At::Until(b"</style", 0),
            "textarea" => At::Until(b"</textarea", 0),
            "title" => At::Until(b"</title", 0),
            _ => At::Text,
        }
    }

    /// A byte of an attribute's value.
    fn value(&mut self, byte: u8, out: &mut Vec<u8>) {
        let Some(held) = &mut self.held else { return out.push(byte) };
        held.push(byte);
        if held.len() >= LINK_BYTES_MAX {
            self.release(out);
        }
    }

    fn release(&mut self, out: &mut Vec<u8>) {
        let Some(held) = self.held.take() else { return };
        match std::str::from_utf8(&held).ok().and_then(|link| self.place.rewritten(link)) {
            Some(link) => out.extend_from_slice(link.as_bytes()),
            None => out.extend_from_slice(&held),
        }
    }
}

fn until(end: &'static [u8], come: usize, byte: u8) -> At {
    let small = byte.to_ascii_lowercase();
    match end.get(come) {
        Some(next) if *next == small && come + 1 < end.len() => At::Until(end, come + 1),
        Some(next) if *next == small && end == COMMENT_END => At::Text,
        // Now inside the element's end tag.
        Some(next) if *next == small => At::Between,
        // Only the last two dashes matter.
        _ if end == COMMENT_END && come == 2 && byte == b'-' => At::Until(end, come),
        _ => At::Until(end, usize::from(end[0] == small)),
    }
}

fn keep(name: &mut String, byte: u8) {
    if name.len() < NAME_BYTES_MAX {
        name.push(char::from(byte.to_ascii_lowercase()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place() -> Place {
        Place { path: "/p/proxy".to_owned(), host: "api:6443".to_owned(), behind: "10.0.0.7:80".to_owned() }
    }

    #[test]
    fn only_root_relative_links_are_rewritten() {
        for (link, wanted) in [
            ("/", Some("/p/proxy/")),
            ("/a/b/?c=//d#e", Some("/p/proxy/a/b/?c=//d#e")),
            ("https://API:6443/a", Some("https://API:6443/p/proxy/a")),
            ("//api:6443", Some("//api:6443/p/proxy/")),
            ("http://10.0.0.7:80/a/", Some("/p/proxy/a/")),
            ("http://10.0.0.7:80/p/proxy/a", Some("/p/proxy/a")),
            ("/p/proxyless", Some("/p/proxy/p/proxyless")),
            ("/go?to=http://api:6443/x", Some("/p/proxy/go?to=http://api:6443/x")),
            ("/p/proxy/a", None),
            ("/p/proxy", None),
            ("https://api:6443/p/proxy/a", None),
            ("http://else.where/a", None),
            ("//else.where/a", None),
            ("///a", None),
            ("a/b", None),
            ("?a", None),
            ("#a", None),
            ("", None),
            ("mailto:a@b", None),
        ] {
            assert_eq!(place().rewritten(link).as_deref(), wanted, "{link}");
        }
    }

    #[test]
    fn rewriting_is_independent_of_chunk_boundaries() {
        let long = format!("<img src=/{}>", "x".repeat(2 * LINK_BYTES_MAX));
        let long_wanted = long.replacen('/', "/p/proxy/", 1);
        for (page, wanted) in [
            ("<a href=\"/rewriteme\">test</a>", "<a href=\"/p/proxy/rewriteme\">test</a>"),
            ("<A\n HREF = '/x' title=/x>/x</A>", "<A\n HREF = '/p/proxy/x' title=/x>/x</A>"),
            ("<img alt src=/x/><link href=/y>", "<img alt src=/p/proxy/x/><link href=/p/proxy/y>"),
            (
                "<script src=\"/x\">'<a href=\"/y\">'</SCRIPT ><a href=/z>",
                "<script src=\"/p/proxy/x\">'<a href=\"/y\">'</SCRIPT ><a href=/p/proxy/z>",
            ),
            ("<!-- <a href=/x> ---><!--><a href=/y>", "<!-- <a href=/x> ---><!--><a href=/p/proxy/y>"),
            ("<!DOCTYPE html><br/><a title=\"a>b\" href=/x>", "<!DOCTYPE html><br/><a title=\"a>b\" href=/p/proxy/x>"),
            ("1 < 2 <<a href=/x></a href=/y>é <p href=/x>", "1 < 2 <<a href=/p/proxy/x></a href=/y>é <p href=/x>"),
            ("<a href=\"/never ends", "<a href=\"/never ends"),
            ("<", "<"),
            (long.as_str(), long_wanted.as_str()),
        ] {
            for size in [1, 2, 7, page.len()] {
                let mut links = Links::new(place());
                let mut out: Vec<u8> = page.as_bytes().chunks(size).flat_map(|piece| links.push(piece)).collect();
                out.extend(links.finish());
                assert_eq!(String::from_utf8(out).unwrap(), wanted, "in pieces of {size}");
            }
        }
    }
}
