//! Lets hyper start tasks for HTTP/2 connections.

use std::future::Future;

use tokio::task::spawn_local;

/// Runs the background tasks of HTTP/2 connections on this thread.
#[derive(Clone)]
pub(crate) struct Executor;

impl<F: Future + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        spawn_local(async move { drop(task.await) });
    }
}
