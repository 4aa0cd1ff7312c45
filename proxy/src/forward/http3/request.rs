//! Serves one HTTP/3 request stream, until the client has acknowledged the whole response.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Poll, ready};

use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper::body::{Body, Frame};
use tokio::time::timeout;
use tracing::debug;

use super::body::RecvBody;
use super::error::Error;
use super::frames::{self, Reader, Writer};
use super::{Shared, head, qpack};
use crate::forward::activity::InFlight;
use crate::forward::exchange;
use crate::forward::response_body::ResponseBody;
use crate::forward::stream::{Continue, content_length, split};
use crate::http::body::{ClientBody, StallTimer};
use crate::metrics::RefusedRequest;
use crate::quic::{RecvStream, SendStream, StreamError};

/// The time that a client has to acknowledge a finished response, as a multiple of
/// `timeouts.stall`. QUIC may still buffer megabytes after the last write.
const DELIVERY_TIMEOUT_FACTOR: u32 = 4;

/// Serves a stream that the client has opened.
pub(super) async fn serve(shared: Rc<Shared>, writer: SendStream, reader: RecvStream) {
    // The connection is not idle before the client has the response.
    let _in_flight = InFlight::begin(&shared.client.activity, false);
    let stall = shared.client.forwarder.stream_stall;
    let mut writer = Writer { stream: writer, stall: StallTimer::new(stall) };
    let outcome = async {
        match answer(&shared, &mut writer, Reader::new(reader)).await {
            Ok((head, body)) => {
                shared.guard.borrow_mut().answered();
                respond(&mut writer, head, body).await?;
            }
            Err(error) => refuse(&shared, &mut writer, error).await?,
        }
        writer.stream.finish();
        let delivered = poll_fn(|cx| writer.stream.poll_end(cx));
        Ok(timeout(stall * DELIVERY_TIMEOUT_FACTOR, delivered)
            .await
            .map_err(|_| Error::Stalled)??)
    };
    if let Err::<(), Error>(reason) = outcome.await {
        debug!(%reason, "stream ended early");
        writer.stream.reset(reason.code() as u32);
    }
}

/// Reads the request, and waits for the head of its response.
async fn answer(
    shared: &Rc<Shared>,
    writer: &mut Writer,
    reader: Reader,
) -> Result<(Response<()>, Option<ResponseBody>), Error> {
    let client = Rc::clone(&shared.client);
    let read = timeout(client.forwarder.timeouts.header, read(shared, reader)).await;
    let (request, mut send_continue) = read.map_err(|_| Error::Incomplete)??;
    // A request and its cancellation often arrive together. Don't forward those.
    if let Poll::Ready(Err(error)) = poll_fn(|cx| Poll::Ready(writer.stream.poll_end(cx))).await {
        exchange::cancelled(client, request);
        return Err(error.into());
    }
    let is_head = request.method() == Method::HEAD;
    let mut answer = pin!(exchange::exchange(client, request));
    loop {
        let interim = poll_fn(|cx| {
            if let Poll::Ready(Ok(response)) = answer.as_mut().poll(cx) {
                return Poll::Ready(Ok(Err(response)));
            }
            let _ = writer.stream.poll_end(cx)?;
            send_continue.poll_due(cx).map(|interim| Ok::<_, StreamError>(Ok(interim)))
        });
        match interim.await? {
            Ok(interim) => write_headers(writer, Some(interim.status()), interim.headers()).await?,
            Err(response) => return Ok(split(response, is_head)),
        }
    }
}

async fn read(
    shared: &Rc<Shared>,
    mut reader: Reader,
) -> Result<(Request<ClientBody>, Continue), Error> {
    loop {
        match poll_fn(|cx| reader.poll_frame(cx)).await? {
            Some(frames::HEADERS) => break,
            Some(kind) if frames::is_known(kind) => return Err(frames::UNEXPECTED),
            Some(_) => {}
            None => return Err(Error::Incomplete),
        }
    }
    let max = shared.header_bytes();
    let request = head::request(&poll_fn(|cx| reader.poll_payload(cx, max)).await?, max)?;
    let length = content_length(request.headers());
    let mut body = RecvBody::new(Rc::clone(shared), reader, length);
    // The end of the stream may arrive in a separate packet. Wait for it, so that a GET is not
    // forwarded with an empty chunked body. Don't wait for requests that usually have a body,
    // because a gRPC client may expect a response first.
    let may_have_body = match length {
        Some(length) => length > 0,
        None => matches!(
            *request.method(),
            Method::POST | Method::PUT | Method::PATCH | Method::CONNECT
        ),
    };
    let should_wait = !may_have_body && !crate::http::headers::expects_continue(request.headers());
    poll_fn(|cx| match body.poll_next(cx) {
        Poll::Pending if !should_wait => Poll::Ready(Ok(())),
        polled => polled,
    })
    .await?;
    let (body, send_continue) = if body.is_end_stream() {
        Default::default()
    } else {
        Continue::wrap(body, request.headers())
    };
    Ok((request.map(|()| body), send_continue))
}

/// Records a request that was not forwarded, and responds with 431 if its head is too large.
async fn refuse(shared: &Shared, writer: &mut Writer, error: Error) -> Result<(), Error> {
    shared.fail(&error);
    shared.charge(error.abuse());
    let refused = match error {
        Error::Malformed(_) => RefusedRequest::Reset,
        Error::TooLarge => RefusedRequest::HeadTooLarge,
        _ => return Err(error),
    };
    let client = &shared.client;
    client.recorder.refused_requests.refused_unparsed(
        client.connection.remote.ip(),
        refused,
        &error,
    );
    if refused == RefusedRequest::Reset {
        return Err(error);
    }
    write_headers(writer, Some(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE), &HeaderMap::new())
        .await
}

async fn respond(
    writer: &mut Writer,
    head: Response<()>,
    body: Option<ResponseBody>,
) -> Result<(), Error> {
    write_headers(writer, Some(head.status()), head.headers()).await?;
    // The headers keep the buffer alive that they were read into.
    drop(head);
    let Some(mut body) = body else { return Ok(()) };
    while !body.is_end_stream() {
        let next = poll_fn(|cx| match Pin::new(&mut body).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(frame.transpose().map_err(|_| Error::Broken)),
            Poll::Pending => {
                Poll::Ready(ready!(writer.stream.poll_end(cx)).map(|()| None).map_err(Error::from))
            }
        });
        match next.await?.map(|frame| frame.into_data().map_err(Frame::into_trailers)) {
            Some(Ok(data)) if !data.is_empty() => writer.frame(frames::DATA, data).await?,
            Some(Err(Ok(trailers))) => return write_headers(writer, None, &trailers).await,
            Some(_) => {}
            None => break,
        }
    }
    Ok(())
}

async fn write_headers(
    writer: &mut Writer,
    status: Option<StatusCode>,
    fields: &HeaderMap,
) -> Result<(), Error> {
    writer.frame(frames::HEADERS, qpack::encode(status, fields).into()).await
}
