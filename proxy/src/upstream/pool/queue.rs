//! The requests that wait because a pool has reached its connection limit.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use tokio::sync::oneshot;

use crate::peers::connection::ClientConnection;
use crate::upstream::connect::Connection;
use crate::upstream::sharing::Demand;

/// How many requests that can't use a connection may be overtaken. This bounds the work per call.
const MAX_OVERTAKEN: usize = 16;

/// Waiting requests, in the order of their arrival.
#[derive(Default)]
pub(super) struct Queue(RefCell<VecDeque<Waiter>>);

pub(super) struct Waiter {
    pub(super) client: Rc<ClientConnection>,
    /// `None` if the request can't use an existing HTTP/2 connection.
    pub(super) demand: Option<Demand>,
    sender: oneshot::Sender<Connection>,
}

/// A request's place in the queue. Dropping it leaves the queue.
pub(super) struct Ticket<'a> {
    queue: &'a Queue,
    pub(super) connection: oneshot::Receiver<Connection>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub(super) fn join(&self, client: &Rc<ClientConnection>, demand: Option<Demand>) -> Ticket<'_> {
        let (sender, connection) = oneshot::channel();
        self.0.borrow_mut().push_back(Waiter { client: Rc::clone(client), demand, sender });
        Ticket { queue: self, connection }
    }

    /// Gives a connection to the first request if `suits` returns true, and otherwise drops it.
    pub(super) fn offer(
        &self,
        connection: Connection,
        suits: impl FnOnce(&Waiter, &Connection) -> bool,
    ) {
        let first = self.0.borrow_mut().pop_front_if(|waiter| suits(waiter, &connection));
        if let Some(waiter) = first {
            let _ = waiter.sender.send(connection);
        }
    }

    /// Gives each request the connection that `find` returns for it. `find` also gets the number of
    /// earlier requests that are still waiting.
    pub(super) fn serve(&self, mut find: impl FnMut(&Waiter, usize) -> Option<Connection>) {
        let mut waiters = self.0.borrow_mut();
        let mut index = 0;
        while index < waiters.len().min(MAX_OVERTAKEN) {
            if let Some(connection) = find(&waiters[index], index)
                && let Some(waiter) = waiters.remove(index)
            {
                let _ = waiter.sender.send(connection);
            } else {
                index += 1;
            }
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        // A request that was served has left the queue already.
        if self.connection.is_terminated() || self.connection.try_recv().is_ok() {
            return;
        }
        self.connection.close();
        let mut waiters = self.queue.0.borrow_mut();
        if let Some(index) = waiters.iter().position(|waiter| waiter.sender.is_closed()) {
            waiters.remove(index);
        }
    }
}
