//! Lets `phalanx-operations` act on the cluster through an [`ApiClient`].

use std::sync::Arc;

use async_trait::async_trait;
use phalanx_operations::{Api, Error, Request};
use serde_json::Value;

use super::{ApiClient, Payload};
use crate::error;

impl ApiClient {
    /// Returns a client that keeps warnings for [`Api::take_warnings`] instead of printing them.
    #[must_use]
    pub fn collecting(&self) -> Self {
        Self { collected: Some(Arc::default()), ..self.clone() }
    }
}

#[async_trait]
impl Api for ApiClient {
    async fn send(&self, request: Request<'_>) -> Result<Value, Error> {
        let Request { method, path, accept, media_type, body } = request;
        Ok(self.request(method, path, accept, Payload { media_type, body }).await?)
    }

    fn warn(&self, text: String) {
        match &self.collected {
            Some(collected) => collected.lock().push(text),
            None => error::warn(&format!("Warning: {text}")),
        }
    }

    fn take_warnings(&self) -> Vec<String> {
        self.collected.as_ref().map(|collected| std::mem::take(&mut *collected.lock())).unwrap_or_default()
    }
}
