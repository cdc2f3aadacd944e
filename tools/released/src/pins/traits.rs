//! Pins a trait for its callers, and for its implementers.

use rustdoc_types::{Function, Impl, ItemEnum, Trait, Type};

use super::Pins;
use super::functions::returns_future;
use crate::exports::Definition;
use crate::syntax::{Result, Scope, applied, each, tuple};

impl<'a> Pins<'a> {
    pub(super) fn declaration(&mut self, path: &str, definition: Definition<'a>, declaration: &Trait) -> Result<()> {
        let name = applied(path, &declaration.generics);
        let mut scope = self.scope(definition).replacing("Self", "This").with(&declaration.generics)?;
        let members: Vec<_> = declaration.items.iter().map(|id| definition.child(id)).collect();

        scope.declare("This");
        scope.require("This", &name);
        for member in &members {
            let path = format!("<This as {name}>::{}", member.name());
            let result = match &member.item.inner {
                ItemEnum::AssocType { bounds, .. } => scope.bounds(bounds).map(|of| self.implies(&scope, &path, &of)),
                _ => self.item(&scope, &path, *member),
            };
            result.unwrap_or_else(|cause| self.skip(&path, cause));
        }

        if let Some(other) = self.exports.name(definition.krate, &definition.item.id).filter(|other| *other != path) {
            self.implies(&scope, "This", &applied(other, &declaration.generics));
        }
        self.implies(&scope, "This", &scope.bounds(&declaration.bounds)?);

        let mut blocks = declaration.implementations.iter().filter_map(|id| definition.krate.index.get(id));
        if blocks.any(|block| matches!(block.inner, ItemEnum::Impl(Impl { for_: Type::Generic(_), .. }))) {
            self.gap("traits have a blanket implementation, so no pin implements them", path);
            return Ok(());
        }

        let has_types = members.iter().any(|member| matches!(member.item.inner, ItemEnum::AssocType { .. }));
        if declaration.is_dyn_compatible && !has_types {
            self.add(&self.scope(definition).with(&declaration.generics)?, &format!("(x: &dyn {name})"), "");
        }

        let required: Vec<_> = members.iter().copied().filter(|member| !is_provided(*member)).collect();
        for members in [required, members] {
            self.lines.insert(implementation(&self.scope(definition), &name, declaration, &members)?);
        }
        Ok(())
    }

    fn implies(&mut self, scope: &Scope, ty: &str, bounds: &str) {
        if !bounds.is_empty() {
            self.add(scope, &format!("(x: {ty}) -> impl Sized + {bounds}"), "x");
        }
    }
}

/// Implements the trait for a generic type, of which nothing is known but the released bounds.
fn implementation(outer: &Scope, name: &str, declaration: &Trait, members: &[Definition]) -> Result {
    let mut scope = outer.with(&declaration.generics)?;
    scope.declare("This");
    scope.require("Self", &outer.bounds(&declaration.bounds)?);

    let mut parameters = vec!["This".to_owned()];
    let mut body = String::new();
    for member in members {
        let name = member.name();
        body += &match &member.item.inner {
            ItemEnum::AssocType { bounds, .. } => {
                let parameter = format!("Own{name}");
                scope.declare(&parameter);
                scope.require(&parameter, &outer.bounds(bounds)?);
                parameters.push(parameter);
                format!(" type {name} = Own{name};")
            }
            ItemEnum::AssocConst { type_, .. } => format!(" const {name}: {} = any();", outer.ty(type_)?),
            // No program can override a method whose signature it cannot write.
            ItemEnum::Function(function) if function.has_body => method(outer, name, function).unwrap_or_default(),
            ItemEnum::Function(function) => method(outer, name, function)?,
            _ => continue,
        };
    }

    let header = scope.header("impl", &format!(" {name} for Own<{}>", tuple(&parameters)));
    Ok(format!("struct Own<T>(T); {header} {{{body} }}"))
}

fn method(outer: &Scope, name: &str, function: &Function) -> Result {
    let scope = outer.with(&function.generics)?;
    let inputs = each(&function.sig.inputs, |(name, ty)| {
        Ok(format!("{}: {}", if name == "self" { "self" } else { "_" }, scope.ty(ty)?))
    })?;
    let signature = format!("({}){}", inputs.join(", "), scope.returns(function.sig.output.as_ref())?);

    let keyword = if function.header.is_async { "async fn" } else { "fn" };
    let body = if returns_future(function) && !function.header.is_async { "async { any() }" } else { "any()" };
    Ok(format!(" {} {{ {body} }}", scope.header(&format!("{keyword} {name}"), &signature)))
}

fn is_provided(member: Definition) -> bool {
    matches!(
        member.item.inner,
        ItemEnum::Function(Function { has_body: true, .. }) | ItemEnum::AssocConst { value: Some(_), .. }
    )
}
