//! Starts tokio tasks without compiling tokio's task code again at each call.
//!
//! tokio's own functions are generic over the future or closure, and each use adds about 150 functions to a build.
//! These cost an allocation or two instead, so code that spawns for each message or request calls tokio directly.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

/// Like [`tokio::spawn`], for a task without a result.
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    start(Box::pin(future))
}

/// Like [`tokio::task::spawn_blocking`]: `work` starts at once, and runs to its end even if the result is dropped.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    let task = start_blocking(Box::new(move || Box::new(work())));
    Blocking { task, output: PhantomData }
}

/// The result of [`spawn_blocking`].
#[derive(Debug)]
pub struct Blocking<T> {
    task: JoinHandle<Output>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let joined = Pin::new(&mut self.task).poll(cx);
        joined.map_ok(|output| *output.downcast().expect("invariant: the work returned a `T`"))
    }
}

fn start(future: Pin<Box<dyn Future<Output = ()> + Send>>) -> JoinHandle<()> {
    tokio::spawn(future)
}

fn start_blocking(work: Box<dyn FnOnce() -> Output + Send>) -> JoinHandle<Output> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn blocking_work_returns_its_value_or_its_panic() {
        assert_eq!(spawn_blocking(|| "done".to_owned()).await.unwrap(), "done");

        let panic = spawn_blocking::<()>(|| panic!("boom")).await.unwrap_err().into_panic();
        assert_eq!(panic.downcast_ref(), Some(&"boom"));
    }

    #[tokio::test]
    async fn blocking_work_runs_without_being_awaited() {
        let (sender, receiver) = oneshot::channel();
        drop(spawn_blocking(move || sender.send(7)));

        assert_eq!(receiver.await, Ok(7));
    }
}
