//! Estimates a lower bound on an expression's cost for inputs of maximum size. It never exceeds Kubernetes' estimate
//! (`checker/cost.go` of `cel-go`), so nothing is rejected that Kubernetes accepts.
//!
//! Loops dominate the cost. The iteration count is known for a loop over a part of a variable, and is assumed to be one
//! otherwise. Pure. Called by the crate root.

use super::Variable;
use super::check::{LoopKind, Node};

/// The path step for any list item or map value.
pub const ANY: &str = "*";

/// The origin of a value: a variable name and the steps from it.
type Path = Option<Vec<String>>;

pub(super) struct Estimate<'a> {
    names: &'a [Variable],
    /// Returns the maximum number of items or entries at a path.
    most: &'a dyn Fn(&[String]) -> u64,
    locals: Vec<Path>,
}

fn below(path: Path, step: &str) -> Path {
    path.map(|mut path| {
        path.push(step.to_owned());
        path
    })
}

impl<'a> Estimate<'a> {
    pub fn new(names: &'a [Variable], most: &'a dyn Fn(&[String]) -> u64) -> Self {
        Self { names, most, locals: vec![] }
    }

    pub fn cost(&mut self, node: &Node) -> u64 {
        self.cost_and_path(node).0
    }

    fn sum<'n>(&mut self, nodes: impl IntoIterator<Item = &'n Node>) -> u64 {
        nodes.into_iter().fold(0, |sum: u64, node| sum.saturating_add(self.cost(node)))
    }

    fn cost_and_path(&mut self, node: &Node) -> (u64, Path) {
        match node {
            Node::Const(_) => (0, None),
            Node::Variable(number) => (1, self.names.get(*number).map(|known| vec![known.name.clone()])),
            Node::Local(number) => (1, self.locals.get(*number).cloned().flatten()),
            Node::Select { of, field, .. } => {
                let (cost, path) = self.cost_and_path(of);
                (cost.saturating_add(1), below(path, field))
            }
            Node::Has { of, .. } => (self.cost(of), None),
            Node::Call { name: "_[_]", args } if args.len() == 2 => {
                let (cost, path) = self.cost_and_path(&args[0]);
                (cost.saturating_add(self.cost(&args[1])).saturating_add(1), below(path, ANY))
            }
            Node::Call { args, .. } | Node::Search { args, .. } => (self.sum(args).saturating_add(1), None),
            Node::And(terms) | Node::Or(terms) => (self.sum(terms), None),
            Node::If(parts) => {
                let [test, yes, no] = &**parts;
                (self.cost(test).saturating_add(self.cost(yes).max(self.cost(no))), None)
            }
            Node::List(items) => (self.sum(items.iter().map(|(item, _)| item)), None),
            Node::Map(entries) => (self.sum(entries.iter().flat_map(|(key, value, _)| [key, value])), None),
            Node::Loop(each) => {
                let (cost, path) = self.cost_and_path(&each.range);
                let is_optional = matches!(each.kind, LoopKind::OptMap | LoopKind::OptFlatMap);
                let times = match &path {
                    Some(path) if !is_optional => (self.most)(path),
                    _ => 1,
                };
                let outside = self.locals.len();
                if each.two {
                    self.locals.push(None);
                }
                self.locals.push(if is_optional { None } else { below(path, ANY) });
                let once = self.sum(each.filter.iter().chain([&each.body])).saturating_add(1);
                self.locals.truncate(outside);
                (cost.saturating_add(once.saturating_mul(times)), None)
            }
        }
    }
}
