//! Pins a struct or an enum by a match that names every variant and field, and checks the type of each field.

use rustdoc_types::{Attribute, Generics, Id, ItemEnum, Struct, StructKind, Variant, VariantKind};

use super::Pins;
use crate::exports::Definition;
use crate::syntax::{Result, Scope, applied};

impl<'a> Pins<'a> {
    pub(super) fn data(&mut self, path: &str, definition: Definition<'a>, generics: &Generics) -> Result<()> {
        let scope = self.scope(definition);
        if let Some(name) = self.exports.name(definition.krate, &definition.item.id).filter(|name| *name != path) {
            return self.same_type(&scope, path, generics, &applied(name, generics));
        }

        let ty = applied(path, generics);
        let scope = scope.replacing("Self", &ty).with(generics)?;

        let mut arms = Vec::new();
        if let ItemEnum::Enum(enumeration) = &definition.item.inner {
            for variant in enumeration.variants.iter().map(|id| definition.child(id)) {
                arms.push(self.arm(&scope, &format!("{path}::{}", variant.name()), variant));
            }
            if may_grow(definition) {
                arms.push("_ => {}".into());
            }
        } else {
            arms.push(self.arm(&scope, path, definition));
        }

        self.add(&scope, &format!("(x: {ty})"), &format!("match x {{ {} }}", arms.join(" ")));
        Ok(())
    }

    fn arm(&mut self, scope: &Scope, path: &str, owner: Definition<'a>) -> String {
        let (ids, is_tuple, has_private): (Vec<&Id>, _, _) = match &owner.item.inner {
            ItemEnum::Struct(Struct { kind: StructKind::Plain { fields, has_stripped_fields }, .. })
            | ItemEnum::Variant(Variant { kind: VariantKind::Struct { fields, has_stripped_fields }, .. }) => {
                (fields.iter().collect(), false, *has_stripped_fields)
            }
            ItemEnum::Struct(Struct { kind: StructKind::Tuple(fields), .. })
            | ItemEnum::Variant(Variant { kind: VariantKind::Tuple(fields), .. }) => {
                (fields.iter().flatten().collect(), true, fields.contains(&None))
            }
            _ if may_grow(owner) => (Vec::new(), false, true),
            _ => return format!("{path} => {{}}"),
        };
        let is_open = has_private || may_grow(owner);
        let is_positional = is_tuple && !is_open;

        let mut bindings = Vec::new();
        let mut checks = String::new();
        for (index, field) in ids.into_iter().map(|id| owner.child(id)).enumerate() {
            let ItemEnum::StructField(ty) = &field.item.inner else { continue };
            let label = if is_positional { String::new() } else { format!("{}: ", field.name()) };
            bindings.push(format!("{label}ref x{index}"));
            checks += &format!(" is::<{}>(x{index});", self.inferred(scope, ty));
        }
        if is_open {
            bindings.push("..".into());
        }

        let (open, close) = if is_positional { ("(", ")") } else { (" { ", " }") };
        format!("{path}{open}{}{close} => {{{checks} }}", bindings.join(", "))
    }
}

fn may_grow(definition: Definition) -> bool {
    definition.item.attrs.contains(&Attribute::NonExhaustive)
}
