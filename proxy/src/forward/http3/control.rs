//! Unidirectional streams (RFC 9114, section 6.2).

use std::future::poll_fn;
use std::rc::Rc;

use super::Shared;
use super::error::{Code, Error};
use super::frames::{self, Reader, Writer, decode_varints, encode_varints};
use crate::http::body::StallTimer;
use crate::peers::abuse::Abuse;
use crate::quic::RecvStream;

/// The types of streams. The last two are QPACK's.
const CONTROL: u64 = 0;
const PUSH: u64 = 1;
const ENCODER: u64 = 2;
const DECODER: u64 = 3;

const MAX_FIELD_SECTION_SIZE: u64 = 6;

/// The maximum length of a `SETTINGS` frame. Browsers send about 30 bytes.
const MAX_SETTINGS_LEN: usize = 4096;

const CLOSED: Error = Error::Connection(Code::ClosedCriticalStream, "a critical stream was closed");

/// Opens the proxy's control stream, and sends its settings.
pub(super) async fn open(shared: &Shared) -> Result<Writer, Error> {
    let refused = Error::Connection(Code::Protocol, "the client allows no control stream");
    let stream = shared.quic.open_uni().ok_or(refused)?;
    let mut control =
        Writer { stream, stall: StallTimer::new(shared.client.forwarder.timeouts.header) };
    control.write([encode_varints(&[CONTROL]).into()]).await?;
    let settings = encode_varints(&[MAX_FIELD_SECTION_SIZE, shared.header_bytes() as u64]);
    control.frame(frames::SETTINGS, settings.into()).await?;
    // A client that has paused a download may block a `GOAWAY` for just as long.
    control.stall = StallTimer::new(shared.client.forwarder.stream_stall);
    Ok(control)
}

/// Reads a unidirectional stream, and closes the connection on a protocol violation.
pub(super) async fn read(shared: Rc<Shared>, stream: RecvStream) {
    let mut frames = Reader::new(stream);
    // A stream may end before its type arrives.
    let kind = poll_fn(|cx| frames.poll_varints(cx)).await.ok().flatten();
    let outcome = match kind {
        Some([kind @ (CONTROL | ENCODER | DECODER)]) if !shared.mark_opened(kind) => match kind {
            CONTROL => read_control(&shared, &mut frames).await,
            // Without a dynamic table, the QPACK streams carry nothing of interest.
            _ => frames.discard().await,
        },
        Some([CONTROL | PUSH | ENCODER | DECODER]) => {
            Err(Error::Connection(Code::StreamCreation, "a stream that the client may not open"))
        }
        _ => {
            shared.charge(Abuse::IdleFrames);
            return frames.stop(Code::StreamCreation);
        }
    };
    shared.fail(
        &outcome.err().filter(|error| matches!(error, Error::Connection(..))).unwrap_or(CLOSED),
    );
}

async fn read_control(shared: &Shared, frames: &mut Reader) -> Result<(), Error> {
    match poll_fn(|cx| frames.poll_frame(cx)).await? {
        Some(frames::SETTINGS) if frames.left() <= MAX_SETTINGS_LEN as u64 => {}
        Some(frames::SETTINGS) => {
            return Err(Error::Connection(Code::ExcessiveLoad, "too many settings"));
        }
        Some(_) => {
            return Err(Error::Connection(
                Code::MissingSettings,
                "the first frame is not SETTINGS",
            ));
        }
        None => return Ok(()),
    }
    let settings = poll_fn(|cx| frames.poll_payload(cx, MAX_SETTINGS_LEN)).await?;
    let mut rest = &settings[..];
    while !rest.is_empty() {
        match decode_varints(&mut rest) {
            None => return Err(Error::Connection(Code::Frame, "a setting is truncated")),
            Some([0 | 2..=5, _]) => {
                return Err(Error::Connection(Code::Settings, "a reserved HTTP/2 setting"));
            }
            // Other settings are advisory, or enable features that the proxy doesn't use.
            Some(_) => {}
        }
    }
    while let Some(kind) = poll_fn(|cx| frames.poll_frame(cx)).await? {
        // These three frames only affect server push, which the proxy doesn't use.
        let is_allowed = matches!(kind, frames::GOAWAY | frames::CANCEL_PUSH | frames::MAX_PUSH_ID);
        if frames::is_known(kind) && !is_allowed {
            return Err(frames::UNEXPECTED);
        }
        shared.charge(Abuse::IdleFrames);
    }
    Ok(())
}
