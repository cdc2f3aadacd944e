//! Writes types, bounds and generics as Rust, using only public paths.

use std::collections::HashMap;

use rustdoc_types::{
    AssocItemConstraintKind, Crate, GenericArg, GenericArgs, GenericBound, GenericParamDef, GenericParamDefKind,
    Generics, ItemEnum, Path, Term, TraitBoundModifier, Type, WherePredicate,
};

use crate::exports::Exports;
use crate::foreign;

/// A type or trait that has no public path.
pub struct Unnameable(pub String);

pub type Result<T = String> = std::result::Result<T, Unnameable>;

/// The context in which a type is written.
#[derive(Clone)]
pub struct Scope<'a> {
    exports: &'a Exports<'a>,
    krate: &'a Crate,
    /// Replacements for `Self`, for generic parameters, and for the elided lifetime `'_`.
    replacements: HashMap<String, String>,
    parameters: Vec<String>,
    predicates: Vec<String>,
    infers: bool,
}

impl<'a> Scope<'a> {
    pub fn new(exports: &'a Exports<'a>, krate: &'a Crate) -> Self {
        Self {
            exports,
            krate,
            replacements: HashMap::new(),
            parameters: Vec::new(),
            predicates: Vec::new(),
            infers: false,
        }
    }

    pub fn declare(&mut self, parameter: &str) {
        if !self.parameters.iter().any(|declared| declared == parameter) {
            self.parameters.push(parameter.to_owned());
        }
        self.parameters.sort_by_key(|parameter| !parameter.starts_with('\''));
    }

    pub fn require(&mut self, subject: &str, bounds: &str) {
        if !bounds.is_empty() {
            self.predicates.push(format!("{subject}: {bounds}"));
        }
    }

    /// Requires the bounds of every type parameter.
    pub fn require_of_all(&mut self, bounds: &str) {
        let types = self.parameters.iter().filter(|name| !name.starts_with('\'') && !name.starts_with("const "));
        self.predicates.extend(types.map(|name| format!("{name}: {bounds}")));
    }

    pub fn replacing(&self, name: &str, replacement: &str) -> Self {
        let mut scope = self.clone();
        scope.replacements.insert(name.to_owned(), replacement.to_owned());
        scope
    }

    pub fn with(&self, generics: &Generics) -> Result<Self> {
        let mut scope = self.clone();
        for GenericParamDef { name, kind } in &generics.params {
            match kind {
                GenericParamDefKind::Type { is_synthetic: true, .. } => {}
                GenericParamDefKind::Type { bounds, .. } => {
                    scope.declare(name);
                    scope.require(name, &self.bounds(bounds)?);
                }
                GenericParamDefKind::Lifetime { outlives } => {
                    scope.declare(name);
                    scope.require(name, &outlives.join(" + "));
                }
                GenericParamDefKind::Const { type_, .. } => {
                    scope.declare(&format!("const {name}: {}", self.ty(type_)?))
                }
            }
        }

        for predicate in &generics.where_predicates {
            match predicate {
                WherePredicate::BoundPredicate { type_, bounds, generic_params } => {
                    scope.require(&(binder(generic_params) + &self.ty(type_)?), &self.bounds(bounds)?);
                }
                WherePredicate::LifetimePredicate { lifetime, outlives } => {
                    scope.require(lifetime, &outlives.join(" + "))
                }
                WherePredicate::EqPredicate { .. } => {}
            }
        }
        Ok(scope)
    }

    /// Writes `before<PARAMETERS>after where PREDICATES`.
    pub fn header(&self, before: &str, after: &str) -> String {
        format!("{before}{}{after}{}", list("<", &self.parameters, ">"), list(" where ", &self.predicates, ""))
    }

    /// Writes a type for a function's body, with `_` for the parts that cannot be named there.
    pub fn inferred(&self, ty: &Type) -> String {
        Self { infers: true, ..self.clone() }.exact(ty).unwrap_or_else(|_| "_".into())
    }

    pub fn ty(&self, ty: &Type) -> Result {
        if self.infers { Ok(self.inferred(ty)) } else { self.exact(ty) }
    }

    pub fn bounds(&self, bounds: &[GenericBound]) -> Result {
        let bound = |bound: &GenericBound| match bound {
            GenericBound::TraitBound { trait_, generic_params, modifier } => {
                let maybe = if *modifier == TraitBoundModifier::Maybe { "?" } else { "" };
                Ok(format!("{}{maybe}{}", binder(generic_params), self.path(trait_, &[])?))
            }
            GenericBound::Outlives(lifetime) => Ok(self.replaced(lifetime)),
            GenericBound::Use(captured) => {
                use rustdoc_types::PreciseCapturingArg::{Lifetime, Param};
                let names: Vec<_> = captured.iter().map(|(Lifetime(name) | Param(name))| self.replaced(name)).collect();
                Ok(format!("use<{}>", names.join(", ")))
            }
        };
        Ok(each(bounds, bound)?.join(" + "))
    }

    /// Writes a path with its arguments, followed by `constraints` such as `Item = u8`.
    pub fn path(&self, path: &Path, constraints: &[String]) -> Result {
        let mut arguments = Vec::new();
        match path.args.as_deref() {
            Some(GenericArgs::Parenthesized { inputs, output }) => {
                return Ok(self.name(path)? + &self.callable(inputs, output.as_ref())?);
            }
            Some(GenericArgs::AngleBracketed { args, constraints }) => {
                arguments = each(args, |argument| self.argument(argument))?;
                for constraint in constraints {
                    let binding = match &constraint.binding {
                        AssocItemConstraintKind::Equality(Term::Type(ty)) => format!(" = {}", self.ty(ty)?),
                        AssocItemConstraintKind::Equality(Term::Constant(value)) => format!(" = {}", value.expr),
                        AssocItemConstraintKind::Constraint(bounds) => format!(": {}", self.bounds(bounds)?),
                    };
                    arguments.push(format!("{}{binding}", constraint.name));
                }
            }
            _ => {}
        }
        arguments.extend_from_slice(constraints);

        match self.name(path) {
            Ok(name) => Ok(name + &list("<", &arguments, ">")),
            Err(unnameable) => self.expand_alias(path, &arguments).unwrap_or(Err(unnameable)),
        }
    }

    fn exact(&self, ty: &Type) -> Result {
        Ok(match ty {
            Type::ResolvedPath(path) => self.path(path, &[])?,
            Type::Generic(name) => self.replaced(name),
            Type::Primitive(name) => name.replace("never", "!"),
            Type::Tuple(types) => tuple(&each(types, |ty| self.ty(ty))?),
            Type::Slice(ty) => format!("[{}]", self.ty(ty)?),
            Type::Array { type_, len } => format!("[{}; {len}]", self.ty(type_)?),
            Type::ImplTrait(bounds) if !self.infers => format!("impl {}", self.bounds(bounds)?),
            Type::DynTrait(object) => {
                let mut bounds =
                    each(&object.traits, |of| Ok(binder(&of.generic_params) + &self.path(&of.trait_, &[])?))?;
                bounds.extend(object.lifetime.iter().map(|lifetime| self.replaced(lifetime)));
                format!("dyn {}", bounds.join(" + "))
            }
            Type::FunctionPointer(pointer) => {
                let inputs: Vec<_> = pointer.sig.inputs.iter().map(|(_, ty)| ty.clone()).collect();
                format!("{}fn{}", binder(&pointer.generic_params), self.callable(&inputs, pointer.sig.output.as_ref())?)
            }
            Type::BorrowedRef { lifetime, is_mutable, type_ } => {
                let reference = format!("&{} ", self.replaced(lifetime.as_deref().unwrap_or("'_"))).replace("'_ ", "");
                let mutable = if *is_mutable { "mut " } else { "" };
                match **type_ {
                    Type::DynTrait(_) | Type::ImplTrait(_) => format!("{reference}{mutable}({})", self.ty(type_)?),
                    _ => format!("{reference}{mutable}{}", self.ty(type_)?),
                }
            }
            Type::QualifiedPath { name, self_type, trait_: Some(of), .. } if !of.path.is_empty() => {
                format!("<{} as {}>::{name}", self.exact(self_type)?, self.path(of, &[])?)
            }
            Type::QualifiedPath { name, self_type, .. } => format!("{}::{name}", self.exact(self_type)?),
            _ => return Err(Unnameable(format!("{ty:?}"))),
        })
    }

    fn name(&self, path: &Path) -> Result {
        if let Some(name) = self.exports.name(self.krate, &path.id) {
            return Ok(name.to_owned());
        }

        let summary = self.krate.paths.get(&path.id).ok_or_else(|| Unnameable(path.path.clone()))?;
        foreign::public_path(&summary.path).ok_or_else(|| Unnameable(summary.path.join("::")))
    }

    fn expand_alias(&self, path: &Path, arguments: &[String]) -> Option<Result> {
        let definition = self.exports.definition(self.krate, &path.id)?;
        let ItemEnum::TypeAlias(alias) = &definition.item.inner else { return None };

        let mut scope = Self { infers: self.infers, ..Self::new(self.exports, definition.krate) };
        for (index, parameter) in alias.generics.params.iter().enumerate() {
            let argument = match (arguments.get(index), &parameter.kind) {
                (Some(argument), _) => argument.clone(),
                (None, GenericParamDefKind::Type { default: Some(default), .. }) => scope.ty(default).ok()?,
                _ => return None,
            };
            scope.replacements.insert(parameter.name.clone(), argument);
        }
        Some(scope.ty(&alias.type_))
    }

    fn argument(&self, argument: &GenericArg) -> Result {
        match argument {
            GenericArg::Lifetime(lifetime) => Ok(self.replaced(lifetime)),
            GenericArg::Type(ty) => self.ty(ty),
            GenericArg::Const(value) => Ok(value.value.as_ref().unwrap_or(&value.expr).clone()),
            GenericArg::Infer => Ok("_".into()),
        }
    }

    /// Writes `(A, B) -> C`. It binds its own elided lifetimes, which an inferred type could not refer to.
    fn callable(&self, inputs: &[Type], output: Option<&Type>) -> Result {
        let scope = Self { infers: false, ..self.replacing("'_", "'_") };
        let inputs = each(inputs, |ty| scope.ty(ty))?;
        Ok(format!("({}){}", inputs.join(", "), scope.returns(output)?))
    }

    pub fn returns(&self, output: Option<&Type>) -> Result {
        Ok(list(" -> ", &each(output, |ty| self.ty(ty))?, ""))
    }

    fn replaced(&self, name: &str) -> String {
        self.replacements.get(name).map_or(name, String::as_str).to_owned()
    }
}

/// Writes `path<A, B>`, with its own parameters as the arguments.
pub fn applied(path: &str, generics: &Generics) -> String {
    format!("{path}{}", list("<", &names(&generics.params), ">"))
}

/// Writes nothing if there are no items.
pub fn list(open: &str, items: &[String], close: &str) -> String {
    if items.is_empty() { String::new() } else { format!("{open}{}{close}", items.join(", ")) }
}

pub fn tuple(items: &[String]) -> String {
    format!("({}{})", items.join(", "), if items.len() == 1 { "," } else { "" })
}

pub fn each<T>(items: impl IntoIterator<Item = T>, write: impl FnMut(T) -> Result) -> Result<Vec<String>> {
    items.into_iter().map(write).collect()
}

fn binder(parameters: &[GenericParamDef]) -> String {
    list("for<", &names(parameters), "> ")
}

fn names(parameters: &[GenericParamDef]) -> Vec<String> {
    parameters.iter().map(|parameter| parameter.name.clone()).collect()
}
