//! Lets `phalanx-why` read from the cluster through an [`ApiClient`].

use async_trait::async_trait;
use futures::StreamExt;
use serde_json::Value;

use super::ApiClient;
use crate::CliError;

#[async_trait]
impl phalanx_why::Api for ApiClient {
    type Error = CliError;

    async fn get(&self, path: &str) -> Result<Value, CliError> {
        ApiClient::get(self, path).await
    }

    async fn text(&self, path: &str) -> Result<String, CliError> {
        let mut stream = self.stream(path, "*/*").await?;
        let mut text = Vec::new();
        while let Some(Ok(chunk)) = stream.next().await {
            text.extend_from_slice(&chunk);
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    fn code(error: &CliError) -> Option<u16> {
        match error {
            CliError::Server { code, .. } => Some(*code),
            _ => None,
        }
    }
}
