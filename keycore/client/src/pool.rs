//! The client for servers: a connection to each engine, for one thread of tokio.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use keycore_wire::{MachineList, Operation, ReplyError, decode_reply, encode_request};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, timeout_at};

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::operation::Traits;

mod backoff;
mod call;
mod connection;
mod dispatch;
mod engine;
mod hedging;
mod options;
mod status;
#[cfg(test)]
mod tests;
mod ticker;

use call::Answer;
use dispatch::Dispatch;
pub use options::{Hedging, PoolEngine, PoolOptions};
pub use status::{EngineCounters, EngineState, EngineStatus, PoolCounters};

/// Logged-in connections to all engines, for one thread.
///
/// * A call goes to the engine with the fewest requests in flight, first of all to one that is near
///   ([`PoolEngine::distance`]). All requests of one turn of the
///   runtime are sent in one write, and all answers that have arrived are received in one read.
/// * If a connection is lost, its requests go to another engine at once, if they may be repeated.
/// * A late request is sent to a second engine as well ([`Hedging`]); the first answer counts.
/// * An engine that leaves requests unanswered while others answer gets no more requests until it
///   answers again, and other engines get those that it has not answered.
/// * An engine that refuses because it is sealed, cut off from the other machines, or can't use its
///   store is left alone for a while, if another one can be asked.
/// * Lost connections are made again: at once, then every 10 to 200 ms, and every second after half
///   a minute. The pool never gives up.
///
/// Clones share the connections; when the last one is dropped, they are closed.
#[derive(Clone)]
pub struct Pool {
    inner: Rc<Inner>,
}

struct Inner {
    dispatch: Rc<RefCell<Dispatch>>,
    tasks: RefCell<Vec<JoinHandle<()>>>,
}

impl Pool {
    /// Starts to connect to the engines.
    ///
    /// # Panics
    ///
    /// Outside of a [`tokio::task::LocalSet`].
    pub fn start(options: PoolOptions) -> Self {
        let engines = options.endpoints.len();
        let dispatch = Rc::new(RefCell::new(Dispatch::new(options, Instant::now())));
        let mut tasks = Vec::with_capacity(engines + 1);
        tasks.push(spawn_local(ticker::run(Rc::clone(&dispatch))));
        tasks.extend((0..engines).map(|at| spawn_local(connection::run(Rc::clone(&dispatch), at))));
        Self { inner: Rc::new(Inner { dispatch, tasks: RefCell::new(tasks) }) }
    }

    /// Changes the engines. New ones are connected, and connections to those that stay go on. One
    /// that is missing in `engines` gets no more requests, and its connection ends after the last
    /// answer.
    ///
    /// # Panics
    ///
    /// Outside of a [`tokio::task::LocalSet`].
    pub fn set_engines(&self, engines: &[PoolEngine]) {
        let new = self.inner.dispatch.borrow_mut().set_engines(engines, Instant::now());
        let mut tasks = self.inner.tasks.borrow_mut();
        tasks.retain(|task| !task.is_finished());
        tasks.extend(
            new.into_iter()
                .map(|at| spawn_local(connection::run(Rc::clone(&self.inner.dispatch), at))),
        );
    }

    /// Returns what engines have told of the cluster's machines since the last call. Asks those
    /// that are newly connected, or have not told it for [`Members::INTERVAL`]. Does not wait.
    ///
    /// [`Members::INTERVAL`]: crate::Members::INTERVAL
    pub fn machine_lists(&self) -> Vec<(Endpoint, MachineList)> {
        self.inner.dispatch.borrow_mut().machine_lists(Instant::now())
    }

    /// Returns each engine's last report on its shared store, and asks for new ones where they are
    /// due. Does not wait.
    pub fn store_statuses(&self) -> Vec<(Endpoint, keycore_wire::StoreStatus)> {
        self.inner.dispatch.borrow_mut().store_statuses(Instant::now())
    }

    /// How often engines have ended this pool's session, by a logout or at the end of its lifetime.
    pub fn ended_sessions(&self) -> u64 {
        self.inner.dispatch.borrow().engines().iter().map(|engine| engine.ended_sessions).sum()
    }

    /// The name of an engine, by the number that [`Pool::call_attributed`] returns: its endpoint.
    pub fn engine_name(&self, number: usize) -> Option<Arc<str>> {
        self.inner.dispatch.borrow().engines().get(number).map(engine::Engine::name)
    }

    /// Sends a request and waits for the reply until `deadline`. Dropping the future gives the call
    /// up, but the engine may still carry out the request.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with the engine's refusal; [`Error::OutcomeUnknown`] if the connection
    /// was lost during an operation that may not be repeated; [`Error::NoEngine`] or
    /// [`Error::Login`] if no engine could be used for [`PoolOptions::fail_fast_after`];
    /// [`Error::DeadlineExceeded`], [`Error::TooLarge`], [`Error::TooManyWaiting`].
    pub async fn call<T: Operation>(
        &self,
        operation: &T,
        deadline: Instant,
    ) -> Result<T::Reply, Error> {
        self.call_attributed(operation, deadline).await.map(|(reply, _)| reply)
    }

    /// As [`Pool::call`], and also returns the number of the engine that answered: its index in
    /// [`PoolOptions::endpoints`], or a higher one if it came later. [`Pool::engine_name`] says
    /// which that is.
    ///
    /// # Errors
    ///
    /// As [`Pool::call`].
    pub async fn call_attributed<T: Operation>(
        &self,
        operation: &T,
        deadline: Instant,
    ) -> Result<(T::Reply, usize), Error> {
        let traits = const { Traits::of::<T>() };
        let mut broken = 0;
        loop {
            let mut body = Vec::with_capacity(512);
            if encode_request(operation, &mut body).is_err() {
                // Only a bug in `keycore-wire` can cause this. The engine refuses the empty body.
                body.clear();
            }
            let answer = Answer::begin(&self.inner.dispatch, traits, body, deadline).await?;
            match decode_reply::<T>(&answer.body) {
                Ok(reply) => return Ok((reply, answer.engine)),
                Err(ReplyError::Refused(refusal)) => return Err(Error::Refused(refusal)),
                Err(ReplyError::Undecodable { operation }) => {
                    let mut dispatch = self.inner.dispatch.borrow_mut();
                    dispatch.undecodable(answer.engine, operation);
                    broken += 1;
                    if !traits.repeatable {
                        return Err(Error::OutcomeUnknown { operation });
                    }
                    if broken > dispatch.engines().len() {
                        return Err(dispatch.no_engine());
                    }
                }
            }
        }
    }

    /// Waits until an engine is connected and logged in, at most until `deadline`. Returns whether
    /// one is.
    pub async fn ready(&self, deadline: Instant) -> bool {
        let ready = std::future::poll_fn(|cx| {
            let mut dispatch = self.inner.dispatch.borrow_mut();
            if dispatch.has_usable_engine() {
                return Poll::Ready(());
            }
            dispatch.wake_when_usable(cx.waker());
            Poll::Pending
        });
        timeout_at(deadline, ready).await.is_ok()
    }

    /// The state of each engine, in the order of [`PoolOptions::endpoints`], then of those that
    /// came later.
    pub fn status(&self) -> Vec<EngineStatus> {
        self.inner.dispatch.borrow().members().map(engine::Engine::status).collect()
    }

    /// Counts what the pool has done since it started.
    pub fn counters(&self) -> PoolCounters {
        self.inner.dispatch.borrow().counters()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        for task in self.tasks.get_mut() {
            task.abort();
        }
    }
}
