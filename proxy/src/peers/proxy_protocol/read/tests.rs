//! Tests of valid and invalid PROXY headers, split across reads.

use proptest::prelude::{ProptestConfig, any, proptest};
use proptest::{collection, strategy::Strategy};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::*;

const V2_PREFIX: &[u8] = v2::PROTOCOL_PREFIX;

/// Sends these pieces over a connection. Returns the result of [`read`], and what remains unread.
async fn outcome(pieces: &[&[u8]]) -> (Result<Option<Endpoints>, HeaderError>, Vec<u8>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut sender = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    sender.set_nodelay(true).unwrap();
    let (mut stream, _) = listener.accept().await.unwrap();
    let sending = async move {
        for piece in pieces {
            // The reader may have closed the connection already.
            let _ = sender.write_all(piece).await;
            tokio::task::yield_now().await;
        }
        let _ = sender.shutdown().await;
        sender
    };
    let reading = async {
        let read = read(&mut stream).await.map(|read| read.map(|it| it.endpoints));
        let mut rest = Vec::new();
        if read.is_ok() {
            stream.read_to_end(&mut rest).await.unwrap();
        }
        (read, rest)
    };
    let (_sender, outcome) = tokio::join!(sending, reading);
    outcome
}

fn v2_header(command: u8, family: u8, content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(content.len()).unwrap().to_be_bytes();
    [V2_PREFIX, &[command, family], &length, content].concat()
}

fn endpoints(client: &str, server: &str) -> Endpoints {
    Endpoints { client: client.parse().unwrap(), server: server.parse().unwrap() }
}

#[tokio::test]
async fn exactly_the_header_is_consumed_across_any_split() {
    let v4 = [192, 0, 2, 1, 198, 51, 100, 2, 0x12, 0x34, 1, 0xbb];
    let v6 =
        [&[0x20, 1, 0xd, 0xb8][..], &[0; 11], &[1], &[0; 15], &[1], &[0, 80, 1, 0xbb]].concat();
    let mapped =
        [&[0; 10][..], &[0xff, 0xff], &v4[..4], &[0; 10], &[0xff, 0xff], &v4[4..]].concat();
    let with_tlvs = [&v4[..], &[1, 0, 2, b'h', b'2'], &[0x20, 0, 5], &[7; 5]].concat();
    let v4_endpoints = endpoints("192.0.2.1:4660", "198.51.100.2:443");
    let v6_endpoints = endpoints("[2001:db8::1]:80", "[::1]:443");
    for (header, expected) in [
        (b"PROXY TCP4 192.0.2.1 198.51.100.2 4660 443\r\n".to_vec(), Some(v4_endpoints)),
        (b"PROXY TCP6 2001:db8::1 ::1 80 443\r\n".to_vec(), Some(v6_endpoints)),
        (b"PROXY UNKNOWN\r\n".to_vec(), None),
        (b"PROXY UNKNOWN ffff:f...f:ffff ffff:f...f:ffff 65535 65535\r\n".to_vec(), None),
        (v2_header(0x21, 0x11, &v4), Some(v4_endpoints)),
        (v2_header(0x21, 0x11, &with_tlvs), Some(v4_endpoints)),
        (v2_header(0x21, 0x21, &v6), Some(v6_endpoints)),
        (v2_header(0x20, 0x00, b""), None),
        (v2_header(0x20, 0x11, &v4), None),
        (v2_header(0x20, 0x11, b""), None),
        (v2_header(0x20, 0x21, &[1; 3]), None),
        (v2_header(0x20, 0xff, &[1; 3]), None),
        (b"PROXY UNKNOWN \r\n".to_vec(), None),
        (b"PROXY UNKNOWN whatever  this\tis, \xff up to the line's end\r\n".to_vec(), None),
        (
            [b"PROXY UNKNOWN ".to_vec(), vec![b'x'; MAX_V1_LEN - 16], b"\r\n".to_vec()].concat(),
            None,
        ),
        (
            b"PROXY TCP6 ::ffff:192.0.2.1 ::ffff:198.51.100.2 4660 443\r\n".to_vec(),
            Some(v4_endpoints),
        ),
        (v2_header(0x21, 0x21, &mapped), Some(v4_endpoints)),
        (v2_header(0x21, 0x00, &[9; 100]), None),
        (v2_header(0x21, 0x12, &v4), None),
        (v2_header(0x21, 0x31, &[1; 216]), None),
    ] {
        let whole = [&header[..], b"\x16\x03\x01\r\n"].concat();
        let name = String::from_utf8_lossy(&header).into_owned();
        for size in [1, 7, 13, whole.len()] {
            let pieces: Vec<_> = whole.chunks(size).collect();
            let (read, rest) = outcome(&pieces).await;
            assert_eq!(read.unwrap(), expected, "{name:?} in pieces of {size}");
            assert_eq!(rest, b"\x16\x03\x01\r\n", "{name:?} in pieces of {size}");
        }
        for end in 0..header.len() {
            let (read, _) = outcome(&[&header[..end]]).await;
            assert!(matches!(read, Err(HeaderError::Disconnected(_))), "{name:?} cut at {end}");
        }
    }
}

#[tokio::test]
async fn invalid_headers_are_refused() {
    let endless = [b"PROXY UNKNOWN ".to_vec(), vec![b'x'; 200]].concat();
    let long = v2_header(0x21, 0x11, &[0; MAX_V2_PAYLOAD + 1]);
    for bad in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\x00\x00"[..],
        b"GET / HTTP/1.1\r\n\r\n",
        b"PROXYTCP4 192.0.2.1 198.51.100.2 1 443\r\n",
        b"PROXY TCP4 192.0.2.1 198.51.100.2 1 443\n\n",
        b"PROXY TCP4 192.0.2.1 198.51.100.2 1 65536\r\n",
        b"PROXY TCP4 192.0.2.1 198.51.100.2 01 443\r\n",
        b"PROXY TCP4 192.0.2.1 198.51.100.2 +1 443\r\n",
        b"PROXY TCP4 192.0.2.1 198.51.100.2 1 443 \n",
        b"PROXY UNKNOWN \n",
        b"PROXY TCP4 ::1 ::1 1 443\r\n",
        b"PROXY TCP6 192.0.2.1 198.51.100.2 1 443\r\n",
        b"PROXY TCP4 192.0.2.1 198.51.100.2 1 443 more\r\n",
        b"PROXY UDP4 192.0.2.1 198.51.100.2 1 443\r\n",
        b"PROXY UNKNOWNS\r\n",
        b"PROXY UNKNOWN x\n",
        b"PROXY TCP4  192.0.2.1 198.51.100.2 1 443\r\n",
        b"PROXY TCP4 192.0.2.1\r\n",
        &endless,
        &long,
        &v2_header(0x11, 0x11, &[0; 12]),
        &v2_header(0x22, 0x11, &[0; 12]),
        &v2_header(0x21, 0x11, &[0; 11]),
        &v2_header(0x21, 0x21, &[0; 35]),
        &v2_header(0x21, 0x41, &[0; 12]),
    ] {
        let (read, _) = outcome(&[bad]).await;
        let refused =
            matches!(read, Err(ref error) if !matches!(error, HeaderError::Disconnected(_)));
        assert!(refused, "{:?}: {read:?}", String::from_utf8_lossy(bad));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn arbitrary_input_does_not_panic(
        bytes in collection::vec(any::<u8>(), 0..300)
            .prop_flat_map(|bytes| (0..4_usize).prop_map(move |kind| match kind {
                0 => bytes.clone(),
                1 => [V2_PREFIX, &bytes].concat(),
                2 => [b"PROXY TCP4 ", &bytes[..]].concat(),
                _ => [b"PROXY UNKNOWN ", &bytes[..]].concat(),
            })),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _ = runtime.block_on(outcome(&[&bytes]));
    }
}
