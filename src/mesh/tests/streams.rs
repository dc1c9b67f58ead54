//! Streams of frames: what arrives, how they end, and the bounds on what the other side may do.

use tokio::io::AsyncWriteExt;

use super::raw::good;
use super::*;

/// Both ends of a stream from one node to another.
async fn stream(purpose: Purpose) -> (Connection, Connection, (Node, Node)) {
    let (one, mut two) = two().await;
    let ours = one.mesh.connect(NodeId(2), purpose).await.expect("a stream");
    let incoming = if purpose == Purpose::Raft { &mut two.raft } else { &mut two.bulk };
    let (from, theirs) = soon("the stream", incoming.recv()).await.expect("a stream");
    assert_eq!(from, NodeId(1));
    (ours, theirs, (one, two))
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_go_both_ways_in_order() {
    let (ours, theirs, _nodes) = stream(Purpose::Raft).await;
    let sizes = [0, 1, 100, 16 << 10, (16 << 10) + 1, 300_000, 5, 16 << 20];
    let send = |mut sender: FrameSender| async move {
        for (n, size) in sizes.into_iter().enumerate() {
            let frame = Bytes::from(vec![n as u8; size]);
            if n % 2 == 0 {
                sender.feed(frame).await.expect("fed");
            } else {
                sender.send(frame).await.expect("sent");
            }
        }
        sender.close().await.expect("closed");
    };
    let receive = |mut receiver: FrameReceiver| async move {
        for (n, size) in sizes.into_iter().enumerate() {
            let frame = receiver.recv().await.expect("a frame").expect("not the end");
            assert_eq!(frame, Bytes::from(vec![n as u8; size]));
        }
        assert!(receiver.recv().await.expect("the end in order").is_none());
    };
    // Separate tasks send in both directions at once.
    let tasks = [
        tokio::spawn(send(ours.sender)),
        tokio::spawn(send(theirs.sender)),
        tokio::spawn(receive(ours.receiver)),
        tokio::spawn(receive(theirs.receiver)),
    ];
    for task in tasks {
        soon("all frames", task).await.expect("no panic");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_connection_is_an_error_and_not_a_normal_end() {
    let (ours, mut theirs, _nodes) = stream(Purpose::Bulk).await;
    drop(ours);
    let broken = soon("the break", theirs.receiver.recv()).await;
    assert!(matches!(broken, Err(FrameError::Io(_))), "{broken:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_frame_is_not_sent_and_the_connection_stays_usable() {
    let (mut ours, mut theirs, _nodes) = stream(Purpose::Bulk).await;
    let max = Purpose::Bulk.max_frame();
    let long = ours.sender.send(vec![0; max + 1].into()).await;
    assert!(matches!(long, Err(FrameError::TooLong { .. })));
    let longest = tokio::spawn(async move { ours.sender.send(vec![1; max].into()).await });
    let frame = soon("the frame", theirs.receiver.recv()).await.expect("good").expect("a frame");
    assert_eq!(frame.len(), max);
    longest.await.expect("no panic").expect("sent");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_a_receive_loses_no_frame() {
    let (mut ours, mut theirs, _nodes) = stream(Purpose::Raft).await;
    let sending = tokio::spawn(async move {
        for n in 0..200u32 {
            ours.sender.send(n.to_be_bytes().repeat(5000).into()).await.expect("sent");
        }
        ours
    });
    for n in 0..200u32 {
        let frame = loop {
            // The receive is cancelled repeatedly, even in the middle of a frame.
            let asked = timeout(Duration::from_micros(50), theirs.receiver.recv());
            if let Ok(frame) = asked.await {
                break frame;
            }
        };
        assert_eq!(frame.expect("good").expect("a frame"), n.to_be_bytes().repeat(5000));
    }
    sending.await.expect("no panic");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_giant_frame_header_ends_the_connection() {
    let ca = Ca::create("test").expect("a CA");
    let mut node = Node::start(config(&ca, 2, vec![peer(1, "127.0.0.1:1")])).await;
    let giant = [0xff; 4];
    let (mut raw, _) = good(&ca, Purpose::Raft).hello(&node.address()).await.expect("let in");
    let (_, mut stream) = soon("the stream", node.raft.recv()).await.expect("a stream");
    raw.write_all(&giant).await.expect("sent");
    let refused = soon("the refusal", stream.receiver.recv()).await.expect_err("too long");
    let max = Purpose::Raft.max_frame();
    assert!(matches!(refused, FrameError::TooLong { len: 0xffff_ffff, max: m } if m == max));

    let (mut raw, _) = good(&ca, Purpose::Rpc).hello(&node.address()).await.expect("let in");
    raw.write_all(&giant).await.expect("sent");
    let mut rest = [0];
    let ended = soon("the end", tokio::io::AsyncReadExt::read(&mut raw, &mut rest)).await;
    assert!(!matches!(ended, Ok(1..)), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_frame_times_out() {
    let ca = Ca::create("test").expect("a CA");
    let mut node = Node::start(config(&ca, 2, vec![peer(1, "127.0.0.1:1")])).await;
    // The frame stalls first in its header, and then in its body.
    for part in [&[0u8, 0][..], &[0, 0, 255, 255, 1, 2, 3]] {
        let (mut raw, _) = good(&ca, Purpose::Raft).hello(&node.address()).await.expect("let in");
        let (_, mut stream) = soon("the stream", node.raft.recv()).await.expect("a stream");
        stream.receiver.frame_timeout = Duration::from_millis(100);
        raw.write_all(part).await.expect("sent");
        // Neither a trickle of bytes nor another call of `recv` restarts the timeout.
        let dripping = tokio::spawn(async move {
            while part.len() > 4 && raw.write_all(&[0]).await.is_ok() && raw.flush().await.is_ok() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            // The connection stays open, so that it does not count as broken.
            std::future::pending::<()>().await;
        });
        let stalled = soon("the end", async {
            loop {
                let asked = timeout(Duration::from_millis(30), stream.receiver.recv());
                if let Ok(outcome) = asked.await {
                    break outcome;
                }
            }
        });
        let stalled = stalled.await;
        dripping.abort();
        assert!(matches!(stalled, Err(FrameError::Stalled(_))), "{stalled:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frame_of_bulk_data_may_take_long_while_it_makes_progress() {
    let ca = Ca::create("test").expect("a CA");
    let mut node = Node::start(config(&ca, 2, vec![peer(1, "127.0.0.1:1")])).await;
    let (mut raw, _) = good(&ca, Purpose::Bulk).hello(&node.address()).await.expect("let in");
    let (_, mut stream) = soon("the stream", node.bulk.recv()).await.expect("a stream");
    let limit = Duration::from_secs(1);
    stream.receiver.frame_timeout = limit;
    let body = vec![7; 40 << 13];
    let drip = async {
        raw.write_u32(body.len() as u32).await.expect("sent");
        for piece in body.chunks(1 << 13) {
            raw.write_all(piece).await.expect("sent");
            tokio::time::sleep(limit / 30).await;
        }
    };
    let (frame, ()) = tokio::join!(stream.receiver.recv_unless_silent(limit), drip);
    assert_eq!(frame.expect("good").expect("a frame"), body);
    let silent = stream.receiver.recv_unless_silent(Duration::from_millis(10)).await;
    assert!(matches!(silent, Err(FrameError::Silent(_))), "{silent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sending_times_out_if_the_receiver_does_not_read() {
    let (mut ours, _theirs, _nodes) = stream(Purpose::Bulk).await;
    ours.sender.frame_timeout = Duration::from_millis(100);
    let chunk = Bytes::from(vec![0; 500_000]);
    let stalled = soon("the end", async {
        loop {
            if let Err(error) = ours.sender.send(chunk.clone()).await {
                break error;
            }
        }
    });
    assert!(matches!(stalled.await, FrameError::Stalled(_)));
    let after = ours.sender.send(chunk).await;
    assert!(matches!(after, Err(FrameError::Abandoned)), "{after:?}");
}
