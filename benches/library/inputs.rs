//! The contents of a cluster, generated from a seed.

use std::collections::BTreeMap;

use phalanx::k8s_openapi::api::core::v1::ConfigMap;
use phalanx::kube::api::ObjectMeta;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The usual size.
const CONFIG_MAPS: usize = 200;
const ACCOUNTS: usize = 2_000;
const REPLICAS: u32 = 10;
const LOG_LINES: u32 = 1_000;

/// Selects about a tenth of the ConfigMaps.
pub const SELECTOR: &str = "group=0";

pub struct Inputs {
    pub config_maps: Vec<ConfigMap>,
    /// The key and the note of each account.
    pub accounts: Vec<(String, String)>,
    pub replicas: u32,
    pub log_lines: u32,
}

impl Inputs {
    pub fn generate(seed: u64, factor: u32) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut text = |length_max: usize| {
            let length = random.random_range(length_max / 2..=length_max);
            Alphanumeric.sample_string(&mut random, length).to_lowercase()
        };

        let config_map = |number: usize| ConfigMap {
            metadata: ObjectMeta {
                name: Some(text(32)),
                labels: Some(BTreeMap::from([("group".to_owned(), (number % 10).to_string())])),
                ..ObjectMeta::default()
            },
            data: Some(BTreeMap::from([(text(16), text(2_000))])),
            ..ConfigMap::default()
        };
        Self {
            config_maps: (0..CONFIG_MAPS * factor as usize).map(config_map).collect(),
            accounts: (0..ACCOUNTS * factor as usize).map(|_| (text(32), text(400))).collect(),
            replicas: REPLICAS * factor,
            log_lines: LOG_LINES * factor,
        }
    }

    /// Returns the ConfigMaps as one manifest.
    pub fn manifest(&self) -> serde_json::Result<String> {
        let documents: Vec<String> = self.config_maps.iter().map(serde_json::to_string).collect::<Result<_, _>>()?;
        Ok(documents.join("\n---\n"))
    }
}
