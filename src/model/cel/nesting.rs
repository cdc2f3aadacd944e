//! Computes the maximum nesting depth of the values that an expression can build.
//!
//! Comparing, formatting and dropping a value all recurse on the stack, and a chain of calls can nest a value much more
//! deeply than the height of the expression's tree. Pure. Called by the crate root.

use super::Variable;
use super::check::{LoopKind, Node};

/// The maximum nesting depth of a value.
pub(super) const NESTING_MAX: usize = 128;
/// The deepest value that a function builds from a string: an optional list of lists.
const OF_TEXT: usize = 3;

pub(super) struct Nesting<'a> {
    pub variables: &'a [Variable],
    pub locals: Vec<usize>,
}

impl Nesting<'_> {
    /// The depth of the deepest intermediate value, which need not be the result.
    pub fn of(&mut self, node: &Node) -> usize {
        match node {
            Node::Const(_) => 0,
            Node::Variable(number) => self.variables.get(*number).map_or(0, |variable| variable.nesting),
            Node::Local(number) => self.locals.get(*number).copied().unwrap_or_default(),
            Node::Select { of, .. } => self.of(of).max(1),
            Node::Has { of, .. } => self.of(of),
            Node::Call { name: "optional.of" | "optional.ofNonZeroValue", args } => self.all(args) + 1,
            Node::Call { args, .. } | Node::Search { args, .. } => self.all(args).max(OF_TEXT),
            Node::And(terms) | Node::Or(terms) => self.all(terms),
            Node::If(parts) => self.all(parts.iter()),
            Node::List(items) => self.all(items.iter().map(|(item, _)| item)) + 1,
            Node::Map(entries) => self.all(entries.iter().flat_map(|(key, value, _)| [key, value])) + 1,
            Node::Loop(each) => {
                let range = self.of(&each.range);
                let outside = self.locals.len();
                self.locals.extend([range, range]);
                if !each.two {
                    self.locals.truncate(outside + 1);
                }
                let body = self.all(each.filter.iter().chain([&each.body]));
                self.locals.truncate(outside);
                let wraps = !matches!(each.kind, LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne);
                range.max(body + usize::from(wraps))
            }
        }
    }

    fn all<'n>(&mut self, nodes: impl IntoIterator<Item = &'n Node>) -> usize {
        nodes.into_iter().map(|node| self.of(node)).max().unwrap_or_default()
    }
}
