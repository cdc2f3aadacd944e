//! Pins a function or a method by a wrapper that has the released signature, and passes its arguments on.

use rustdoc_types::{Function, GenericBound, GenericParamDefKind, Type};

use super::Pins;
use crate::syntax::{Result, Scope, list, tuple};

/// The functions whose futures are not `Send`. Rustdoc does not record that, so all others are assumed to be.
const NOT_SEND: &str = include_str!("../../not-send.txt");

impl Pins<'_> {
    pub(super) fn function(&mut self, scope: &Scope, path: &str, function: &Function) -> Result<()> {
        let mut scope = scope.with(&function.generics)?;
        let callee = format!("{path}{}", turbofish(function));

        // The wrapper has no `self`, so it must name the lifetime that the result borrows.
        let mut inputs: Vec<Type> = function.sig.inputs.iter().map(|(_, ty)| ty.clone()).collect();
        let mut result_scope = scope.clone();
        if let Some(Type::BorrowedRef { lifetime, .. }) = inputs.first_mut()
            && function.sig.inputs[0].0 == "self"
        {
            if lifetime.is_none() {
                scope.declare("'this");
            }
            result_scope = scope.replacing("'_", lifetime.get_or_insert("'this".into()));
        }

        let (parameters, arguments) = self.arguments(&scope, &inputs);
        let call = format!("{}.pass_to({callee})", tuple(&arguments));
        let (keyword, wait) = if function.header.is_async { ("async fn f", ".await") } else { ("fn f", "") };

        let output = function.sig.output.as_ref();
        let (returns, body) = match (result_scope.returns(output), output) {
            (Err(_), Some(ty)) => (String::new(), format!("is::<{}>(&{call}{wait});", self.inferred(&scope, ty))),
            (returns, _) => (returns?, format!("{call}{wait}")),
        };
        self.lines.insert(format!("{} {{ {body} }}", scope.header(keyword, &format!("({parameters}){returns}"))));

        if function.header.is_const {
            let header = scope.header("const fn f", &format!("({parameters})"));
            self.lines.insert(format!("{header} {{ std::mem::forget({callee}({})) }}", arguments.join(", ")));
        }

        if returns_future(function) && !NOT_SEND.lines().any(|line| line == path) {
            scope.require_of_all("Send + Sync");
            let parameters = parameters.replace("impl ", "impl Send + Sync + ");
            self.add(&scope, &format!("({parameters})"), &format!("is_send({call})"));
        }
        Ok(())
    }

    /// Returns the wrapper's parameters, and the arguments of the call. An argument of an unnameable type is inferred.
    fn arguments(&mut self, scope: &Scope, inputs: &[Type]) -> (String, Vec<String>) {
        let mut parameters = Vec::new();
        let mut arguments = Vec::new();
        for (index, ty) in inputs.iter().enumerate() {
            if let Ok(ty) = scope.ty(ty) {
                parameters.push(format!("x{index}: {ty}"));
                arguments.push(format!("x{index}"));
            } else {
                arguments.push(format!("any::<{}>()", self.inferred(scope, ty)));
            }
        }
        (parameters.join(", "), arguments)
    }
}

fn turbofish(function: &Function) -> String {
    let explicit = function.generics.params.iter().filter(|parameter| {
        matches!(
            parameter.kind,
            GenericParamDefKind::Type { is_synthetic: false, .. } | GenericParamDefKind::Const { .. }
        )
    });
    list("::<", &explicit.map(|parameter| parameter.name.clone()).collect::<Vec<_>>(), ">")
}

/// Whether the result is a future or a stream of an anonymous type.
pub(super) fn returns_future(function: &Function) -> bool {
    let is_future = |bound: &GenericBound| match bound {
        GenericBound::TraitBound { trait_, .. } => trait_.path.ends_with("Future") || trait_.path.ends_with("Stream"),
        _ => false,
    };
    function.header.is_async
        || matches!(&function.sig.output, Some(Type::ImplTrait(bounds)) if bounds.iter().any(is_future))
}
