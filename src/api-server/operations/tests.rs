//! An [`Api`] that a function answers.

mod routes;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::Value;

use crate::{Api, Error, Request};

type Server = dyn Fn(&Request<'_>) -> Result<Value, Error> + Send + Sync;

pub struct Fake {
    server: Box<Server>,
    warnings: Mutex<Vec<String>>,
}

impl Fake {
    pub fn new(server: impl Fn(&Request<'_>) -> Result<Value, Error> + Send + Sync + 'static) -> Self {
        Self { server: Box::new(server), warnings: Mutex::default() }
    }
}

#[async_trait]
impl Api for Fake {
    async fn send(&self, request: Request<'_>) -> Result<Value, Error> {
        (self.server)(&request)
    }

    fn warn(&self, text: String) {
        self.warnings.lock().push(text);
    }

    fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock())
    }
}
