//! Writes the pins. Each uses one item as a program could, with the functions of `pins/main.rs`.

mod data;
mod functions;
mod impls;
mod traits;

use std::collections::{BTreeMap, BTreeSet};

use rustdoc_types::{Generics, ItemEnum, Type};

use crate::exports::{Definition, Exports};
use crate::syntax::{Result, Scope, Unnameable, applied};

pub struct Pins<'a> {
    exports: &'a Exports<'a>,
    /// Sorted, so that renewing the pins changes only the lines of changed items.
    pub lines: BTreeSet<String>,
    /// What is not pinned, by the reason.
    pub gaps: BTreeMap<&'static str, BTreeSet<String>>,
}

impl<'a> Pins<'a> {
    pub fn of(exports: &'a Exports<'a>) -> Self {
        let mut pins = Self { exports, lines: BTreeSet::new(), gaps: BTreeMap::new() };
        for ((path, _), definition) in &exports.paths {
            let result = match definition {
                Some(definition) => pins.item(&pins.scope(*definition), path, *definition),
                None => pins.import(path),
            };
            if let Err(cause) = result {
                pins.lines.insert(format!("use {path};"));
                pins.skip(path, cause);
            }
        }

        pins.impls();
        pins
    }

    fn item(&mut self, scope: &Scope, path: &str, definition: Definition<'a>) -> Result<()> {
        match &definition.item.inner {
            ItemEnum::Function(function) => self.function(scope, path, function),
            ItemEnum::Constant { type_, .. } | ItemEnum::AssocConst { type_, .. } => {
                self.value(scope, &format!("const {{ {path} }}"), type_)
            }
            ItemEnum::Static(value) => self.value(scope, path, &value.type_),
            ItemEnum::Struct(structure) => self.data(path, definition, &structure.generics),
            ItemEnum::Enum(enumeration) => self.data(path, definition, &enumeration.generics),
            ItemEnum::Trait(declaration) => self.declaration(path, definition, declaration),
            ItemEnum::TypeAlias(alias) => {
                let target = self.inferred(scope, &alias.type_);
                if target == path
                    && let Type::ResolvedPath(hidden) = &alias.type_
                    && let Some(hidden) = self.exports.definition(definition.krate, &hidden.id)
                {
                    return self.item(&self.scope(hidden), path, hidden);
                }
                self.same_type(scope, path, &alias.generics, &target)
            }
            ItemEnum::Macro(_) => {
                self.gap("macros are pinned only by their paths", path);
                self.import(path)
            }
            _ => self.import(path),
        }
    }

    fn import(&mut self, path: &str) -> Result<()> {
        self.lines.insert(format!("use {path};"));
        Ok(())
    }

    fn value(&mut self, scope: &Scope, value: &str, ty: &Type) -> Result<()> {
        let ty = self.inferred(scope, ty);
        self.add(scope, "()", &format!("is::<{ty}>(&{value})"));
        Ok(())
    }

    fn same_type(&mut self, scope: &Scope, path: &str, generics: &Generics, other: &str) -> Result<()> {
        self.add(&scope.with(generics)?, &format!("(x: &{})", applied(path, generics)), &format!("is::<{other}>(x)"));
        Ok(())
    }

    fn add(&mut self, scope: &Scope, signature: &str, body: &str) {
        self.lines.insert(format!("{} {{ {body} }}", scope.header("fn f", signature)));
    }

    /// Like [`Scope::inferred`], and records what it leaves out.
    fn inferred(&mut self, scope: &Scope, ty: &Type) -> String {
        if let Err(Unnameable(name)) = scope.ty(ty) {
            self.gap("types have no public path, so they and their members are not pinned", &name);
        }
        scope.inferred(ty)
    }

    fn skip(&mut self, what: &str, Unnameable(name): Unnameable) {
        self.gap("pins are left out, because they need a name that is not public", &format!("{what} ({name})"));
    }

    fn gap(&mut self, reason: &'static str, name: &str) {
        self.gaps.entry(reason).or_default().insert(name.to_owned());
    }

    fn scope(&self, definition: Definition<'a>) -> Scope<'a> {
        Scope::new(self.exports, definition.krate)
    }
}
