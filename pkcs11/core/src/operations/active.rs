//! The operations of a session that have begun.

use cryptoki_sys::{CKR_OPERATION_ACTIVE, CKR_OPERATION_NOT_INITIALIZED, CKR_STATE_UNSAVEABLE};

use super::{Operation, Purpose};
use crate::fault::{Fault, Result};

/// The operations of a session that have begun: at most one of each sort.
#[derive(Default)]
pub(crate) struct Active {
    places: [Place; Purpose::ALL.len()],
    last_ticket: u64,
    /// The initialization vector that the engine made for the last encryption.
    pub(crate) made_iv: Option<Vec<u8>>,
}

#[derive(Default)]
enum Place {
    #[default]
    Empty,
    Here(Operation),
    /// From a saved state, and not used since. OpenSSL's provider restores a copy for each signature
    /// and forgets it, so it gives way to a new operation.
    Restored(Operation),
    /// A thread has it, and brings it back with this ticket.
    Away(Ticket),
}

/// What an operation is brought back with. If the operation was cancelled meanwhile, the ticket is
/// no longer valid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ticket(u64);

impl Active {
    /// Begins an operation.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_ACTIVE`.
    pub(crate) fn begin(&mut self, purpose: Purpose, operation: Operation) -> Result<()> {
        match self.place(purpose) {
            place @ (Place::Empty | Place::Restored(_)) => {
                *place = Place::Here(operation);
                Ok(())
            }
            Place::Here(_) | Place::Away(_) => {
                let reason = "an operation of this type is already active";
                Err(Fault::new(CKR_OPERATION_ACTIVE, reason))
            }
        }
    }

    /// Puts an operation from a saved state in the place of any other.
    pub(crate) fn restore(&mut self, purpose: Purpose, operation: Operation) {
        *self.place(purpose) = Place::Restored(operation);
    }

    /// Returns an operation.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`; `CKR_OPERATION_ACTIVE` if another thread has it.
    pub(crate) fn find(&mut self, purpose: Purpose) -> Result<&mut Operation> {
        match self.place_in_use(purpose) {
            Place::Here(operation) | Place::Restored(operation) => Ok(operation),
            Place::Empty => Err(not_begun()),
            Place::Away(_) => Err(busy()),
        }
    }

    /// Ends an operation. A thread that has it can't bring it back.
    pub(crate) fn end(&mut self, purpose: Purpose) -> Option<Operation> {
        match core::mem::take(self.place(purpose)) {
            Place::Here(operation) | Place::Restored(operation) => Some(operation),
            Place::Empty | Place::Away(_) => None,
        }
    }

    /// Lends an operation to a thread.
    ///
    /// # Errors
    ///
    /// As [`find`](Self::find).
    pub(crate) fn lend(&mut self, purpose: Purpose) -> Result<(Operation, Ticket)> {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        let place = self.place(purpose);
        match core::mem::replace(place, Place::Away(ticket)) {
            Place::Here(operation) | Place::Restored(operation) => Ok((operation, ticket)),
            Place::Empty => {
                *place = Place::Empty;
                Err(not_begun())
            }
            away @ Place::Away(_) => {
                *place = away;
                Err(busy())
            }
        }
    }

    /// Takes an operation back, or ends it if there is none.
    pub(crate) fn bring_back(
        &mut self,
        purpose: Purpose,
        ticket: Ticket,
        operation: Option<Operation>,
    ) {
        let place = self.place(purpose);
        if matches!(place, Place::Away(expected) if *expected == ticket) {
            *place = operation.map_or(Place::Empty, Place::Here);
        }
    }

    /// Returns copies of all operations.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED` if there are none; `CKR_STATE_UNSAVEABLE`.
    pub(crate) fn copies(&self) -> Result<Vec<(Purpose, Operation)>> {
        let mut copies = Vec::new();
        for (purpose, place) in Purpose::ALL.into_iter().zip(&self.places) {
            match place {
                Place::Empty => {}
                Place::Away(_) => return Err(busy()),
                Place::Here(operation) | Place::Restored(operation) => {
                    let copy = operation.copy().ok_or_else(|| {
                        let reason = "only digests and signatures can be saved";
                        Fault::new(CKR_STATE_UNSAVEABLE, reason)
                    })?;
                    copies.push((purpose, copy));
                }
            }
        }
        if copies.is_empty() { Err(not_begun()) } else { Ok(copies) }
    }

    /// Ends what other threads were doing when this process was forked: they are the parent's.
    /// So is an AES-GCM encryption: if both processes finished it, they would use its IV twice.
    pub(crate) fn become_a_childs(&mut self) {
        for place in &mut self.places {
            let is_parents = match place {
                Place::Here(Operation::Cipher(cipher)) => cipher.holds_nonce(),
                Place::Away(_) => true,
                _ => false,
            };
            if is_parents {
                *place = Place::Empty;
            }
        }
    }

    /// The place of an operation that is used from now on.
    fn place_in_use(&mut self, purpose: Purpose) -> &mut Place {
        let place = self.place(purpose);
        *place = match core::mem::take(place) {
            Place::Restored(operation) => Place::Here(operation),
            other => other,
        };
        place
    }

    fn place(&mut self, purpose: Purpose) -> &mut Place {
        &mut self.places[purpose as usize]
    }
}

fn not_begun() -> Fault {
    Fault::new(CKR_OPERATION_NOT_INITIALIZED, "no operation of this type is active")
}

fn busy() -> Fault {
    Fault::new(CKR_OPERATION_ACTIVE, "another thread is using this operation of the session")
}

#[cfg(test)]
mod tests {
    use keycore_wire::Hash;

    use super::*;
    use crate::operations::data::Data;

    fn digest() -> Operation {
        Operation::Digest(Data::hashed(Hash::Sha256))
    }

    #[test]
    fn an_operation_that_a_thread_has_is_busy_until_it_is_brought_back() {
        let mut active = Active::default();
        let code = |result: Result<_>| result.err().unwrap().code;
        assert_eq!(code(active.find(Purpose::Digest).map(drop)), CKR_OPERATION_NOT_INITIALIZED);
        active.begin(Purpose::Digest, digest()).unwrap();
        assert_eq!(code(active.begin(Purpose::Digest, digest())), CKR_OPERATION_ACTIVE);
        let (operation, ticket) = active.lend(Purpose::Digest).unwrap();
        assert_eq!(code(active.find(Purpose::Digest).map(drop)), CKR_OPERATION_ACTIVE);
        assert_eq!(code(active.lend(Purpose::Digest).map(drop)), CKR_OPERATION_ACTIVE);
        active.bring_back(Purpose::Digest, ticket, Some(operation));
        assert!(active.find(Purpose::Digest).is_ok());
    }

    #[test]
    fn a_cancelled_operation_does_not_come_back() {
        let mut active = Active::default();
        active.begin(Purpose::Digest, digest()).unwrap();
        let (operation, ticket) = active.lend(Purpose::Digest).unwrap();
        active.end(Purpose::Digest);
        active.begin(Purpose::Digest, digest()).unwrap();
        let (_, newer) = active.lend(Purpose::Digest).unwrap();
        active.bring_back(Purpose::Digest, ticket, Some(operation));
        assert!(active.find(Purpose::Digest).is_err(), "the newer one is away");
        active.bring_back(Purpose::Digest, newer, None);
        assert!(active.begin(Purpose::Digest, digest()).is_ok());
    }

    #[test]
    fn a_restored_operation_gives_way_until_it_is_used() {
        let mut active = Active::default();
        for _ in 0..2 {
            active.restore(Purpose::Digest, digest());
        }
        active.begin(Purpose::Digest, digest()).unwrap();
        assert!(active.begin(Purpose::Digest, digest()).is_err());
        active.restore(Purpose::Digest, digest());
        active.find(Purpose::Digest).unwrap();
        assert!(active.begin(Purpose::Digest, digest()).is_err());
    }

    #[test]
    fn a_child_finds_no_operation_of_the_parents_threads() {
        let mut active = Active::default();
        active.begin(Purpose::Digest, digest()).unwrap();
        active.begin(Purpose::Sign, digest()).unwrap();
        active.lend(Purpose::Digest).unwrap();
        active.become_a_childs();
        assert!(active.begin(Purpose::Digest, digest()).is_ok());
        assert!(active.find(Purpose::Sign).is_ok());
    }
}
