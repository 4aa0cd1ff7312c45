//! Tests of the order of bytes, and of the limits.

use std::future::poll_fn;
use std::os::unix::fs::MetadataExt;

use super::*;

fn storage(directory: &Path, memory: usize, disk: usize, usage: &SpoolUsage) -> Rc<SpoolStorage> {
    let limits = Limits {
        buffer_memory: memory,
        buffer_disk: disk,
        buffer_dir: Some(directory.to_owned()),
        ..Limits::default()
    };
    Rc::new(SpoolStorage::new(&limits, usage))
}

async fn push(spool: &mut Spool, data: Vec<u8>) -> bool {
    let is_accepted = spool.push(&data.into()).is_ok();
    poll_fn(|cx| spool.poll_flush(cx)).await.unwrap();
    is_accepted
}

async fn pop(spool: &mut Spool) -> Option<Bytes> {
    poll_fn(|cx| spool.poll_pop(cx, usize::MAX)).await.unwrap()
}

#[tokio::test]
async fn bytes_keep_their_order_in_a_private_unlinked_file() {
    let directory = tempfile::tempdir().unwrap();
    let storage = storage(directory.path(), 1 << 20, 1 << 30, &SpoolUsage::default());
    let mut spool = Spool::new(&storage, u64::MAX);
    let mut pushed = Vec::new();
    let mut popped = Vec::new();
    for round in 0..100_u8 {
        let data = vec![round; usize::from(round) * 7919 % 70_000];
        pushed.extend_from_slice(&data);
        assert!(push(&mut spool, data).await);
        assert!(spool.tail.bytes.capacity() <= MAX_MEMORY);
        if round % 3 == 0 {
            popped.extend(pop(&mut spool).await.unwrap_or_default());
        }
    }
    while let Some(chunk) = pop(&mut spool).await {
        popped.extend(chunk);
    }
    assert!(popped == pushed && spool.is_empty());
    let metadata = spool.reader.as_ref().unwrap().file().metadata().unwrap();
    assert_eq!((metadata.mode() & 0o777, metadata.nlink()), (0o600, 0));
}

#[tokio::test]
async fn workers_share_the_limits_until_a_spool_is_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let usage = SpoolUsage::default();
    let spool = |max| Spool::new(&storage(directory.path(), 1024, 2000, &usage), max);
    let [mut in_memory, mut on_disk, mut third] = [u64::MAX; 3].map(spool);
    assert!(push(&mut in_memory, vec![0; 1000]).await && in_memory.reader.is_none());
    assert!(!push(&mut spool(1000), vec![0; 1500]).await, "its own file is limited");
    assert!(push(&mut on_disk, vec![0; 1500]).await && on_disk.reader.is_some());
    assert!(!push(&mut third, vec![0; 1000]).await && third.is_empty());
    drop(in_memory);
    assert!(push(&mut third, vec![0; 1000]).await && third.reader.is_none());
    assert!(!push(&mut third, vec![0; 1000]).await);
    drop(on_disk);
    assert!(push(&mut third, vec![0; 1000]).await);
}

#[test]
fn an_unwritable_directory_is_reported_if_it_is_needed() {
    let warning = |config_lines: &str| {
        let site = "[[site]]\nhost = 'a'\ncert = '/c'\nto = 'http://b'";
        let route = format!("[[route]]\nsite = 'a'\npath = '/a'\n{config_lines}");
        let text = format!("[limits]\nbuffer-dir = '/dev/null/a'\n{site}\n{route}");
        directory_warning(&Config::parse(&text).unwrap())
    };
    assert_eq!(warning("buffer-responses = false"), None);
    assert!(warning("buffer-responses = true").unwrap().contains("/dev/null/a: Not a directory"));
}
