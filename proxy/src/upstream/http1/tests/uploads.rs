//! Compares direct uploads with those of hyper's client.

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

use super::*;
use crate::http::body::{BodyError, ClientBody};

/// A body of known length, which fails if its sender is dropped early.
struct Chunks(mpsc::Receiver<Bytes>, usize);

impl Body for Chunks {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let chunk = ready!(self.0.poll_recv(cx)).ok_or(BodyError::Unwanted)?;
        self.1 -= chunk.len();
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.1 == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.1 as u64)
    }
}

impl crate::http::body::StreamBody for Chunks {
    fn has_arrived(&mut self) -> bool {
        self.1 == 0
    }

    fn set_charge(&mut self, _: &Rc<crate::uploads::Charge>) {}
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Course {
    ReadThenRespond,
    RespondThenRead,
    RespondThenClose,
    ReadThenClose,
    ClientLeaves,
}

/// Returns the head that the server got, the response's body or whether the request could be sent
/// again, and whether the connection is reusable. Each chunk has a length, and may follow a pause.
async fn upload(
    uses_hyper: bool,
    chunks: Vec<(usize, bool)>,
    course: Course,
) -> (String, Result<Bytes, bool>, bool) {
    let (mut connection, server) = connect(uses_hyper);
    let bytes: Bytes = (0..)
        .zip(&chunks)
        .map(|(byte, chunk)| vec![byte; chunk.0])
        .collect::<Vec<_>>()
        .concat()
        .into();
    let len = bytes.len() + usize::from(course == Course::ClientLeaves);
    let (sender, receiver) = mpsc::channel(32);
    let mut unsent = bytes.clone();
    spawn_local(async move {
        for (len, pauses) in chunks {
            if pauses {
                settle().await;
            }
            let _unwanted = sender.send(unsent.split_to(len)).await;
        }
        settle().await;
    });
    let server = spawn_local(async move {
        let is_early = matches!(course, Course::RespondThenRead | Course::RespondThenClose);
        let early = if is_early { OK.to_vec() } else { Vec::new() };
        let (head, mut server) = serve(server, early, 1000).await.unwrap();
        if course == Course::RespondThenClose {
            return (head, None);
        }
        settle().await;
        let mut body = Vec::new();
        (&mut server).take(len as u64).read_to_end(&mut body).await.unwrap();
        assert!(bytes.starts_with(&body) && (body.len() == len || course == Course::ClientLeaves));
        if course == Course::ReadThenRespond {
            server.write_all(OK).await.unwrap();
        }
        (head, (course != Course::ReadThenClose).then_some(server))
    });
    let mut request = request("POST", "/");
    request.headers_mut().insert("content-length", len.into());
    let body = ClientBody::from_stream(Chunks(receiver, len), None);
    // The paused clock jumps to any timer while a socket is busy.
    let stall = Duration::from_secs(1 << 24);
    (*request.body_mut(), _) = RequestBody::streaming(body, stall, u64::MAX, None);
    assert_eq!(connection.sends_directly(&request), !uses_hyper);
    let response = match connection.send(request, None, &drop).await {
        Ok(response) => Ok(response.collect().await.unwrap().to_bytes()),
        Err(failure) => Err(failure.unsent.is_some() || failure.repeatable.is_some()),
    };
    let (head, _open) = server.await.unwrap();
    settle().await;
    (head, response, connection.is_ready() && !connection.is_closed())
}

#[test]
fn direct_uploads_agree_with_hyper() {
    use Course::*;

    let config = Config { cases: 100, failure_persistence: None, ..Config::default() };
    let chunk = (select(&[1, 1, 100, 5000, 16_384, 300_000][..]), prop::bool::weighted(0.2));
    let courses = [ReadThenRespond, RespondThenRead, RespondThenClose, ReadThenClose, ClientLeaves];
    let cases = (prop::collection::vec(chunk, 1..24), select(courses.to_vec()));
    let compare = |(chunks, course): (Vec<_>, Course)| {
        let [direct, hyper] =
            [false, true].map(|uses_hyper| run(upload(uses_hyper, chunks.clone(), course)));
        prop_assert_eq!(&direct, &run_unbatched(upload(false, chunks, course)));
        prop_assert_ne!(&direct.1, &Err(true), "a POST is never sent twice");
        prop_assert_eq!(direct.2, matches!(course, ReadThenRespond | RespondThenRead));
        prop_assert_eq!((direct.0, direct.1), (hyper.0, hyper.1));
        Ok(())
    };
    TestRunner::new(config).run(&cases, compare).unwrap();
}
