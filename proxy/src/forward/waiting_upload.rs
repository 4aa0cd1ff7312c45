//! Aborts the uploads that exceed the [cap](crate::uploads) on their memory.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use hyper::body::Body;

use super::Client;
use crate::boxed::spawn_local;
use crate::http::body::{Backlog, ClientBody, Progress};
use crate::http::respond::ForwardError;
use crate::uploads::Charge;

/// Starts to count the bytes of `body`, unless it is too short to matter.
pub(super) fn charge(body: &mut ClientBody, site: &str) -> Option<Rc<Charge>> {
    if body.is_end_stream() || !Backlog::is_needed(&body.size_hint()) {
        return None;
    }
    let charge = Rc::new(Charge::new(site));
    body.set_charge(&charge);
    Some(charge)
}

/// Fails if the upload is refused. Otherwise the task is woken when that happens.
#[inline]
pub(super) fn check(
    client: &Client,
    charge: Option<&Rc<Charge>>,
    cx: &Context<'_>,
) -> Result<(), ForwardError> {
    if let Some(charge) = charge
        && charge.poll_refused(cx) == Poll::Ready(true)
    {
        client.recorder.record_refused_upload(charge.site());
        return Err(ForwardError::UploadMemory);
    }
    Ok(())
}

/// Watches an upload that continues after the head of its response, so it can't get 503.
pub(super) fn watch(client: &Client, charge: &Rc<Charge>, progress: &Rc<Progress>) {
    let recorder = Rc::clone(&client.recorder);
    let charge = Rc::clone(charge);
    let progress = Rc::downgrade(progress);
    spawn_local(async move {
        if poll_fn(|cx| charge.poll_refused(cx)).await
            && let Some(progress) = progress.upgrade()
        {
            recorder.record_refused_upload(charge.site());
            progress.refuse();
        }
    });
}
