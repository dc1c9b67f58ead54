//! authenticated-access: which connections are refused, by the listener and by the dialer.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::raw::{Raw, good};
use super::*;

fn ca() -> Ca {
    Ca::create("test").expect("a CA")
}

/// Starts only node 2, with node 1 as its configured peer.
async fn node_two(ca: &Ca) -> Node {
    Node::start(config(ca, 2, vec![peer(1, "127.0.0.1:1")])).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_valid_client_is_admitted() {
    let ca = ca();
    let mut node = node_two(&ca).await;
    let (_stream, verdict) = good(&ca, Purpose::Raft).hello(&node.address()).await.expect("hello");
    assert_eq!(verdict, 0);
    let (from, _) = soon("the stream", node.raft.recv()).await.expect("a stream");
    assert_eq!(from, NodeId(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_certificate_of_this_ca_nobody_gets_past_the_handshake() {
    let ca = ca();
    let mut node = node_two(&ca).await;
    let foreign = Ca::create("test").expect("another CA of the same name");
    let cases = [
        ("no certificate", Raw { identity: None, ..good(&ca, Purpose::Raft) }),
        (
            "a foreign CA's",
            Raw { identity: foreign.issue("node1").ok(), ..good(&ca, Purpose::Raft) },
        ),
        ("no purpose", Raw { alpn: b"", ..good(&ca, Purpose::Raft) }),
        ("another protocol", Raw { alpn: b"h2", ..good(&ca, Purpose::Raft) }),
        ("TLS 1.2", Raw { version: &rustls::version::TLS12, ..good(&ca, Purpose::Raft) }),
    ];
    for (what, client) in cases {
        let outcome = soon(what, client.hello(&node.address())).await;
        assert!(outcome.is_err(), "{what} got an answer");
    }
    assert!(node.raft.try_recv().is_err(), "nothing reached a handler");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_this_ca_that_name_no_member_are_refused() {
    let ca = ca();
    let mut node = node_two(&ca).await;
    for (name, verdict) in [("node3", 1), ("node2", 1), ("node1", 0)] {
        let client = Raw { identity: ca.issue(name).ok(), ..good(&ca, Purpose::Raft) };
        let (_, got) = soon(name, client.hello(&node.address())).await.expect("an answer");
        assert_eq!(got, verdict, "{name}");
    }
    soon("only node 1", node.raft.recv()).await.expect("a stream");
    assert!(node.raft.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dialer_refuses_a_foreign_ca_and_a_wrong_name() {
    let ca = ca();
    let foreign = Ca::create("test").expect("another CA of the same name");
    let stranger = Node::start(config(&foreign, 2, vec![peer(1, "127.0.0.1:1")])).await;
    let third = Node::start(config(&ca, 3, vec![peer(1, "127.0.0.1:1")])).await;
    let one = Node::start(config(&ca, 1, Vec::new())).await;
    for at in [stranger.address(), third.address()] {
        one.mesh.set_peers(vec![peer(2, &at)]).expect("peers");
        let refused = one.mesh.connect(NodeId(2), Purpose::Raft).await.expect_err("not node 2");
        assert!(matches!(refused, MeshError::Handshake { .. }), "{refused}");
        assert!(!matches!(refused, MeshError::Refused { .. }));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dialer_learns_why_it_was_rejected() {
    let ca = ca();
    let two = node_two(&ca).await;
    let rejection = |config: MeshConfig| async {
        let to = config.peers[0].id;
        let mesh = Mesh::new(config).expect("a mesh");
        match mesh.connect(to, Purpose::Bulk).await {
            Err(MeshError::Rejected { reason, .. }) => reason,
            other => panic!("{other:?}"),
        }
    };
    let stranger = config(&ca, 3, vec![two.peer()]);
    assert_eq!(rejection(stranger).await, Rejection::UnknownMember);
    let mut other_id = config(&ca, 1, vec![two.peer()]);
    other_id.local.id = NodeId(7);
    assert_eq!(rejection(other_id).await, Rejection::UnknownMember);
    let wrong = config(&ca, 1, vec![Peer { id: NodeId(9), ..two.peer() }]);
    assert_eq!(rejection(wrong).await, Rejection::WrongNode);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_is_disconnected_at_once() {
    let (one, mut two) = two().await;
    let mut stream = one.mesh.connect(NodeId(2), Purpose::Raft).await.expect("a member");
    let kept = soon("the stream", two.raft.recv()).await.expect("a stream");
    one.mesh.call(NodeId(2), ECHO, Bytes::new(), TIMEOUT).await.expect("a member");

    drop(kept);
    two.mesh.set_peers(Vec::new()).expect("peers");
    let ended = soon("the end", stream.receiver.recv()).await;
    assert!(!matches!(ended, Ok(Some(_))));
    let refused = one.mesh.connect(NodeId(2), Purpose::Raft).await.expect_err("removed");
    assert!(
        matches!(refused, MeshError::Rejected { reason: Rejection::UnknownMember, .. }),
        "{refused}"
    );
    until("calls end too", || one.mesh.peer_state(NodeId(2)) == Some(PeerEventKind::Broken)).await;
    let short = Duration::from_millis(20);
    let refused = one.mesh.call(NodeId(2), ECHO, Bytes::new(), short).await.expect_err("removed");
    assert!(matches!(refused, CallError::NotConnected { .. }), "{refused}");
}

/// one-primary: in the handshake, two nodes tell each other what their logs say about their membership.
#[tokio::test(flavor = "multi_thread")]
async fn the_handshake_reports_removals_and_unknown_members() {
    let ca = ca();
    let two = node_two(&ca).await;
    let mut strangers = two.mesh.strangers();
    let three = Mesh::new(config(&ca, 3, vec![two.peer()])).expect("a mesh");
    until("a refusal", || three.rejected_by(NodeId(2)) == Some(Rejection::UnknownMember)).await;
    assert!(strangers.borrow_and_update().is_none(), "its log says nothing yet");

    three.set_log_members(LogMembers { index: Some(7), ..LogMembers::default() });
    soon("a stranger", strangers.changed()).await.expect("a mesh");
    let stranger = Stranger { node: NodeId(3), name: "node3".into(), index: 7 };
    assert_eq!(*strangers.borrow(), Some(stranger));

    let mut by = three.removed_by();
    let removed = [(NodeId(3), "node3".to_owned())].into();
    two.mesh.set_log_members(LogMembers { removed, ..LogMembers::default() });
    soon("the word", by.wait_for(|by| *by == Some(NodeId(2)))).await.expect("a mesh");
    until("the reason", || three.rejected_by(NodeId(2)) == Some(Rejection::Removed)).await;
}

#[tokio::test]
async fn a_release_is_admitted_until_the_version_is_raised_beyond_it() {
    cov_mark::check!(outdated_release_is_refused);
    let ca = ca();
    let two = node_two(&ca).await;
    let hello = async |len| {
        good(&ca, Purpose::Rpc).hello_of_length(&two.address(), len).await.expect("an answer")
    };
    assert_eq!(hello(25).await.1, 3, "0.3.0");
    assert_eq!(hello(33).await.1, 3, "0.4.0");
    let (mut admitted, verdict) = hello(37).await;
    assert_eq!(verdict, 0);

    let version = litefs_py_base::ClusterVersion(litefs_py_base::ClusterVersion::NEWEST.0 + 1);
    two.mesh.set_log_members(LogMembers { version, ..LogMembers::default() });
    assert_eq!(hello(37).await.1, 3);
    let _ = soon("the end of its connection", admitted.read_to_end(&mut Vec::new())).await;
}

/// one-primary: a copy of a machine has its certificates, too.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_node_is_detected() {
    let ca = ca();
    let two = node_two(&ca).await;
    assert!(!two.mesh.is_another_at(&two.address()).await, "it is the node itself");
    assert!(!two.mesh.is_another_at("127.0.0.1:1").await, "nobody is there");
    let copy = Mesh::new(config(&ca, 2, vec![peer(1, "127.0.0.1:1")])).expect("a mesh");
    assert!(copy.is_another_at(&two.address()).await);
}

/// one-primary: a clone that cannot reach its original would otherwise vote, lead and write in its name.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_process_at_the_address_of_a_member_speaks_for_it() {
    let ca = ca();
    let two = node_two(&ca).await;
    let clone = Mesh::new(config(&ca, 1, vec![two.peer()])).expect("a mesh");
    clone.call(NodeId(2), ECHO, Bytes::new(), TIMEOUT).await.expect("nobody contradicts it");

    let original = Node::start(config(&ca, 1, vec![two.peer()])).await;
    two.mesh.set_peers(vec![original.peer()]).expect("peers");
    until("the refusal", || clone.rejected_by(NodeId(2)) == Some(Rejection::ClonedMachine)).await;
    assert!(clone.connect(NodeId(2), Purpose::Raft).await.is_err());
    original.mesh.call(NodeId(2), ECHO, Bytes::new(), TIMEOUT).await.expect("the original");

    // To the others, this is a node that was restarted on another machine.
    original.die().await;
    clone.call(NodeId(2), ECHO, Bytes::new(), TIMEOUT).await.expect("the only one");
}

/// A node has left the address in the log, and the configuration has its new one.
#[tokio::test(flavor = "multi_thread")]
async fn a_peer_is_looked_for_where_the_configuration_has_it() {
    let ca = ca();
    let two = node_two(&ca).await;
    let one = Mesh::new(config(&ca, 1, vec![peer(2, "127.0.0.1:1")])).expect("a mesh");
    until("nobody", || one.peer_state(NodeId(2)) == Some(PeerEventKind::Refused)).await;
    one.set_fallback_addresses([(NodeId(2), two.address())].into());
    until("found", || one.peer_state(NodeId(2)) == Some(PeerEventKind::Up)).await;
    one.connect(NodeId(2), Purpose::Raft).await.expect("streams go there, too");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_tls_is_cut_off() {
    let node = node_two(&ca()).await;
    let mut stream = TcpStream::connect(node.address()).await.expect("a port");
    stream.write_all(b"GET /primary HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("sent");
    let mut answer = Vec::new();
    // The server may send a TLS alert before it closes the connection.
    let _ = soon("the end", stream.read_to_end(&mut answer)).await;
    assert!(answer.len() < 20, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn half_open_clients_are_cut_off_and_keep_nobody_out() {
    let ca = ca();
    let node = node_two(&ca).await;
    let mut silent = TcpStream::connect(node.address()).await.expect("a port");
    let mut no_hello = good(&ca, Purpose::Raft).connect(&node.address()).await.expect("TLS");
    let (_, verdict) = good(&ca, Purpose::Rpc).hello(&node.address()).await.expect("meanwhile");
    assert_eq!(verdict, 0);
    let mut rest = Vec::new();
    let _ = soon("the end of the silent one", silent.read_to_end(&mut rest)).await;
    let _ = soon("the end of the one without hello", no_hello.read_to_end(&mut rest)).await;
    assert!(rest.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_handshake_with_a_silent_server_times_out() {
    let ca = ca();
    // Only the kernel accepts the connection, as with a frozen process.
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = frozen.local_addr().expect("an address").to_string();
    let mesh = Mesh::new(config(&ca, 1, vec![peer(2, &address)])).expect("a mesh");
    let given_up = soon("giving up", mesh.connect(NodeId(2), Purpose::Rpc)).await;
    let given_up = given_up.expect_err("frozen");
    assert!(matches!(given_up, MeshError::Handshake { .. }), "{given_up}");
    until("the link is broken", || mesh.peer_state(NodeId(2)) == Some(PeerEventKind::Broken)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_identity_is_found_before_anything_starts() {
    let ca = ca();
    let refused = |change: &dyn Fn(&mut MeshConfig)| {
        let mut config = config(&ca, 1, Vec::new());
        change(&mut config);
        Mesh::new(config).expect_err("refused").to_string()
    };
    let foreign = Ca::create("test").expect("another CA");
    let other = foreign.issue("node1").expect("an identity");
    let message = refused(&|c| c.identity = other.clone());
    assert!(message.contains("not of this cluster's CA"), "{message}");
    let message = refused(&|c| c.identity.key_pem.clone_from(&other.key_pem));
    assert!(message.contains("certificate and key"), "{message}");
    let message = refused(&|c| c.identity = ca.issue("node2").expect("an identity"));
    assert!(message.contains("it is for node2.test.litefs.internal"), "{message}");
    let message = refused(&|c| c.cluster = "other".into());
    assert!(message.contains("this node is node1.other.litefs.internal"), "{message}");
    let message = refused(&|c| c.ca_pem = "rubbish".into());
    assert!(message.contains("no certificate"), "{message}");
    let message =
        refused(&|c| c.peers = vec![peer(2, "h:1"), Peer { id: NodeId(3), ..peer(2, "h:2") }]);
    assert!(message.contains("two members"), "{message}");
    let message = refused(&|c| c.peers = vec![Peer { name: "a b".into(), ..peer(2, "h:1") }]);
    assert!(message.contains("\"a b\" cannot name a node"), "{message}");
}

#[test]
fn a_runtime_is_needed() {
    assert!(matches!(Mesh::new(config(&ca(), 1, Vec::new())), Err(MeshError::NoRuntime)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_says_so() {
    let ca = ca();
    let node = node_two(&ca).await;
    let mut config = config(&ca, 1, Vec::new());
    config.local.address = node.address();
    let mesh = Mesh::new(config).expect("a mesh");
    let handlers = Handlers {
        application: Arc::new(crate::NoStreams),
        rpc: Arc::new(TestRpc { gate: Arc::new(Semaphore::new(0)), held: Arc::default() }),
        raft: Arc::new(NoStreams),
        bulk: Arc::new(NoStreams),
        litefs: Arc::new(NoStreams),
        blocks: Arc::new(NoStreams),
        joins: Arc::new(NoJoins),
    };
    let refused = mesh.listen(handlers).await.expect_err("in use");
    assert!(matches!(&refused, MeshError::PortInUse { address } if *address == node.address()));
}
