//! Pins the methods of types, and the traits that they implement, including auto traits.

use std::collections::{BTreeMap, BTreeSet};

use rustdoc_types::{Impl, ItemEnum, Path, Type};

use super::Pins;
use crate::exports::{self, Definition};
use crate::syntax::{Result, Scope};

/// Traits that are unstable, or useless as a bound.
const IGNORED: [&str; 5] = ["Drop", "Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"];
/// Stands for the traits in a pin's header, so that all implementations with the same header share one pin.
const TRAITS: &str = "$traits";

impl<'a> Pins<'a> {
    pub(super) fn impls(&mut self) {
        let mut implemented = BTreeMap::<String, BTreeSet<String>>::new();
        for definition in exports::items(self.exports.crates) {
            let ItemEnum::Impl(block) = &definition.item.inner else { continue };
            if block.is_negative || block.blanket_impl.is_some() {
                continue;
            }

            let mut scope = self.scope(definition);
            let Ok(ty) = scope.replacing("'_", "'own").ty(&block.for_) else { continue };
            if ty.contains("'own") {
                scope.declare("'own");
            }

            let result = scope.replacing("Self", &ty).with(&block.generics).and_then(|scope| {
                match &block.trait_ {
                    None => self.methods(&scope, &ty, definition, block),
                    Some(of) if IGNORED.contains(&of.path.as_str()) || self.is_internal(definition, of) => {}
                    Some(of) => {
                        let bound = bound(&scope, definition, block, of)?;
                        let header = header(with_bounds_of_type(scope, definition, block)?, &ty, &block.for_, &bound);
                        implemented.entry(header).or_default().insert(bound);
                    }
                }
                Ok(())
            });
            result.unwrap_or_else(|cause| self.skip(&format!("impl for {ty}"), cause));
        }

        for (header, traits) in implemented {
            let traits = Vec::from_iter(traits).join(" + ");
            self.lines.insert(format!("{} {{ x }}", header.replace(TRAITS, &traits)));
        }
    }

    fn methods(&mut self, scope: &Scope, ty: &str, definition: Definition<'a>, block: &Impl) {
        for member in block.items.iter().map(|id| definition.child(id)) {
            let path = format!("<{ty}>::{}", member.name());
            self.item(scope, &path, member).unwrap_or_else(|cause| self.skip(&path, cause));
        }
    }

    /// Whether this is one of our traits that no program can import.
    fn is_internal(&self, Definition { krate, .. }: Definition<'a>, of: &Path) -> bool {
        self.exports.definition(krate, &of.id).is_some() && self.exports.name(krate, &of.id).is_none()
    }
}

/// Rustdoc omits the bounds of a type's own parameters from its implementations of auto traits.
fn with_bounds_of_type<'a>(scope: Scope<'a>, definition: Definition, block: &Impl) -> Result<Scope<'a>> {
    match &block.for_ {
        Type::ResolvedPath(ty) if block.is_synthetic => match &definition.child(&ty.id).item.inner {
            ItemEnum::Struct(structure) => scope.with(&structure.generics),
            ItemEnum::Enum(enumeration) => scope.with(&enumeration.generics),
            _ => Ok(scope),
        },
        _ => Ok(scope),
    }
}

fn header(mut scope: Scope, name: &str, ty: &Type, bound: &str) -> String {
    if bound.contains("'any") {
        scope.declare("'any");
    }

    let may_be_unsized = !matches!(ty, Type::ResolvedPath(_));
    if may_be_unsized {
        scope.header("fn f", &format!("(x: Box<{name}>) -> Box<impl ?Sized + {TRAITS}>"))
    } else {
        scope.header("fn f", &format!("(x: {name}) -> impl {TRAITS}"))
    }
}

/// Writes the trait with those of its associated types that can be named.
fn bound(scope: &Scope, definition: Definition, block: &Impl, of: &Path) -> Result {
    let members = block.items.iter().map(|id| definition.child(id));
    let constraints = members.filter_map(|member| match &member.item.inner {
        ItemEnum::AssocType { type_: Some(ty), .. } => Some(format!("{} = {}", member.name(), scope.ty(ty).ok()?)),
        _ => None,
    });
    scope.replacing("'_", "'any").path(of, &constraints.collect::<Vec<_>>())
}
