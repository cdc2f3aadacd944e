//! OpenTelemetry's general environment variables: whether to export, which traces, and under which name.
//!
//! The SDK applies these in its tracer provider, which is not used here.

use opentelemetry::KeyValue;
use opentelemetry::trace::TraceId;
use opentelemetry_sdk::Resource;
use phalanx_cli_base::error::warn;
use phalanx_sys::percent;

use super::Env;

/// The low bits of a trace ID that are random. Above them, a UUID has fixed bits, which would skew the SDK's sampler.
const RANDOM_BITS: u32 = 56;

/// Selects traces by their ID alone, so that all nodes select the same ones.
pub(super) struct Sampler {
    ratio: f64,
}

impl Sampler {
    /// Reads the sampler's variables. As in the SDKs, an invalid value causes a warning and selects all traces.
    pub(super) fn from_env(env: Env<'_>) -> Self {
        let name = env("OTEL_TRACES_SAMPLER").unwrap_or_default().to_ascii_lowercase();
        let ratio = match name.trim_start_matches("parentbased_") {
            "" | "always_on" => Some(1.0),
            "always_off" => Some(0.0),
            "traceidratio" => env("OTEL_TRACES_SAMPLER_ARG").map_or(Some(1.0), |ratio| ratio.trim().parse().ok()),
            _ => None,
        };

        let ratio = ratio.filter(|ratio| (0.0..=1.0).contains(ratio)).unwrap_or_else(|| {
            warn(
                "ignoring OTEL_TRACES_SAMPLER: expected always_on, always_off, or traceidratio with an \
                 OTEL_TRACES_SAMPLER_ARG from 0 to 1",
            );
            1.0
        });
        Self { ratio }
    }

    pub(super) fn selects(&self, trace: TraceId) -> bool {
        let range = 1_u128 << RANDOM_BITS;
        u128::from_be_bytes(trace.to_bytes()) % range < (self.ratio * range as f64) as u128
    }
}

/// Returns whether the environment turns the export off.
pub(super) fn is_disabled(env: Env<'_>) -> bool {
    let is_otlp = |exporter: &str| exporter.trim().eq_ignore_ascii_case("otlp");
    env("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
        || env("OTEL_TRACES_EXPORTER").is_some_and(|exporters| !exporters.split(',').any(is_otlp))
}

/// Describes the node to the collector. Later attributes replace earlier ones.
pub(super) fn resource(node: &str, env: Env<'_>) -> Resource {
    let defaults = [
        KeyValue::new("service.name", "phalanx"),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.instance.id", node.to_owned()),
    ];
    let list = env("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
    let given = pairs.map(|(key, value)| KeyValue::new(percent::decode(key.trim()), percent::decode(value.trim())));
    let name = env("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name));

    Resource::builder_empty().with_attributes(defaults).with_attributes(given).with_attributes(name).build()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traces::select_endpoint;

    /// An environment from assignments that are separated by spaces, without the prefix `OTEL_`.
    fn env(assignments: &str) -> impl Fn(&str) -> Option<String> {
        move |name| {
            let mut pairs = assignments.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| name == format!("OTEL_{key}")).map(|(_, value)| value.to_owned())
        }
    }

    #[test]
    fn the_environment_can_turn_the_export_off() {
        for (variables, exports) in [
            ("SDK_DISABLED=TRUE", false),
            ("SDK_DISABLED=false", true),
            ("TRACES_EXPORTER=none", false),
            ("TRACES_EXPORTER=console,otlp", true),
        ] {
            let endpoint = select_endpoint(Some("http://a.test"), &env(variables)).expect("a URL");
            assert_eq!(endpoint.is_some(), exports, "{variables}");
        }
    }

    #[test]
    fn the_sampler_selects_its_share_of_uuids() {
        for (variables, expected) in [
            ("", 256),
            ("TRACES_SAMPLER=always_off", 0),
            ("TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.25", 64),
            ("TRACES_SAMPLER=traceidratio TRACES_SAMPLER_ARG=NaN", 256),
            ("TRACES_SAMPLER=xray", 256),
        ] {
            let sampler = Sampler::from_env(&env(variables));
            let ids = (0..256).map(|byte| format!("4bf92f3577b34da6a3{byte:02x}929d0e0e4736"));
            let selected = ids.filter(|id| sampler.selects(TraceId::from_hex(id).expect("an ID")));
            assert_eq!(selected.count(), expected, "{variables}");
        }
    }

    #[test]
    fn the_service_name_takes_precedence_over_attributes_and_defaults() {
        for (variables, key, expected) in [
            ("", "service.name", "phalanx"),
            ("RESOURCE_ATTRIBUTES=service.name=a", "service.name", "a"),
            ("RESOURCE_ATTRIBUTES=service.name=a SERVICE_NAME=b", "service.name", "b"),
            ("RESOURCE_ATTRIBUTES=odd,team=a%2Cb", "team", "a,b"),
            ("RESOURCE_ATTRIBUTES=team=a", "service.instance.id", "n1"),
        ] {
            assert_eq!(resource("n1", &env(variables)).get(&key.into()), Some(expected.into()), "{variables}");
        }
    }
}
