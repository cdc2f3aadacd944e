//! CEL device selectors in claims and classes (`resource.k8s.io`).
//!
//! Pure. As in Kubernetes, the variable `device` has `driver`, `attributes` and `capacity`. The last two are grouped by
//! domain, which defaults to the driver's name. Used by the scheduler.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use phalanx_cel::{Budget, Declared, Input, Program, RUN_COST_MAX, Type, Value as Cel};
use serde_json::Value;

use super::fields::{entries, text};

static DECLARED: LazyLock<Declared> = LazyLock::new(|| {
    let by_domain = |of: Type| Type::map(Type::String, Type::map(Type::String, of));
    let fields = [
        ("driver", Type::String),
        ("attributes", by_domain(Type::Dyn)),
        ("capacity", by_domain(Type::Opaque("kubernetes.Quantity"))),
        ("allowMultipleAllocations", Type::Bool),
    ];
    let fields = fields.map(|(name, of)| (name.to_owned(), of));
    Declared::default().with_bindings().with("device", Type::object("kubernetes.DRADevice", fields))
});

/// A compiled selector.
#[derive(Debug)]
pub struct Selector {
    program: Program,
    /// All string literals in the expression. If one names a domain that a device lacks, that domain is an empty map.
    domains: Vec<String>,
}

impl Selector {
    /// Compiles an expression.
    ///
    /// # Errors
    /// A one-line description of the error.
    pub fn compile(expression: &str) -> Result<Selector, String> {
        // The first line has the error, and the others show its position.
        let first = |why: String| why.lines().next().unwrap_or_default().to_owned();
        let program = Program::compile(expression, &DECLARED).map_err(|why| first(why.to_string()))?;
        if !matches!(program.returns(), Type::Bool | Type::Dyn) {
            return Err("must evaluate to bool".to_owned());
        }
        let quoted = expression.split(['"', '\'']).skip(1).step_by(2);
        Ok(Selector { program, domains: quoted.map(str::to_owned).collect() })
    }

    /// Whether the selector matches a device from a ResourceSlice of `driver`. A device that lacks a referenced
    /// attribute does not match.
    pub fn selects(&self, driver: &str, device: &Value) -> bool {
        let device = Cel::fields([
            ("driver".to_owned(), Cel::String(driver.to_owned().into())),
            ("attributes".to_owned(), self.by_domain(driver, &device["attributes"], attribute)),
            ("capacity".to_owned(), self.by_domain(driver, &device["capacity"], capacity)),
            ("allowMultipleAllocations".to_owned(), Cel::Bool(device["allowMultipleAllocations"] == true)),
        ]);
        let selected = self.program.run(&[("device", Input::Value(device))], &mut Budget::new(RUN_COST_MAX));
        selected.is_ok_and(|selected| selected.as_bool() == Some(true))
    }

    fn by_domain<'a>(&self, driver: &str, named: &'a Value, read: fn(&'a Value) -> Option<Cel<'a>>) -> Cel<'a> {
        let mut domains: BTreeMap<&str, Vec<(String, Cel<'a>)>> = BTreeMap::new();
        domains.extend(self.domains.iter().map(|domain| (domain.as_str(), Vec::new())));
        for (name, value) in entries(named) {
            let (domain, name) = name.split_once('/').unwrap_or((driver, name));
            let value = read(value).map(|value| (name.to_owned(), value));
            domains.entry(domain).or_default().extend(value);
        }
        Cel::fields(domains.into_iter().map(|(domain, values)| (domain.to_owned(), Cel::fields(values))))
    }
}

/// Converts an attribute, which holds one value under the name of its type.
fn attribute(of: &Value) -> Option<Cel<'_>> {
    match entries(of).iter().next()? {
        (kind, value) if kind == "version" => Cel::version(value.as_str()?),
        (_, value) => Cel::any(value).ok(),
    }
}

fn capacity(of: &Value) -> Option<Cel<'_>> {
    Cel::quantity(text(of, "value"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_device_is_selected_by_its_driver_its_attributes_and_its_capacity() {
        let device = json!({
            "name": "gpu-0",
            "attributes": {
                "model": {"string": "a100"}, "driverVersion": {"version": "1.2.3"}, "example.org/numa": {"int": 1}, "healthy": {"bool": true},
            },
            "capacity": {"memory": {"value": "80Gi"}},
        });
        let selects = |expression: &str| Selector::compile(expression).unwrap().selects("gpu.example.com", &device);
        for expression in [
            "device.driver == 'gpu.example.com'",
            "device.attributes['gpu.example.com'].model == 'a100' && device.attributes[\"gpu.example.com\"].healthy == true",
            "device.attributes['example.org'].numa == 1",
            "device.attributes['gpu.example.com'].driverVersion.compareTo(semver('1.2.0')) > 0",
            "device.capacity['gpu.example.com'].memory.compareTo(quantity('40Gi')) >= 0",
            "cel.bind(gpu, device.attributes['gpu.example.com'], gpu.model == 'a100' && gpu.healthy == true)",
            "!('model' in device.attributes['other.example.com'])",
        ] {
            assert!(selects(expression), "{expression}");
        }
        assert!(!selects("device.attributes['gpu.example.com'].model == 'h100'"));
        assert!(!selects("device.attributes['gpu.example.com'].absent == 1"), "what it does not have selects nothing");
    }

    #[test]
    fn an_invalid_expression_reports_the_reason() {
        assert!(Selector::compile("device.drivers == ''").unwrap_err().contains("undefined field"));
        assert_eq!(Selector::compile("device.driver").unwrap_err(), "must evaluate to bool");
    }
}
