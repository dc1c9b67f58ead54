//! Requests of new nodes to join.

use std::sync::Mutex;

use super::*;

/// Records each request, and refuses it.
#[derive(Default)]
struct Recorder(Mutex<Vec<JoinRequest>>);

impl JoinHandler for Recorder {
    fn join(&self, request: JoinRequest) -> BoxFuture<'_, JoinAnswer> {
        let why = format!("not today, {}", request.name);
        self.0.lock().expect("a lock").push(request);
        Box::pin(std::future::ready(JoinAnswer::Refused(why)))
    }
}

struct JoinServer {
    asked: Arc<Recorder>,
    listening: Listening,
    mesh: Mesh,
}

async fn join_server(ca: &Ca) -> JoinServer {
    let asked = Arc::new(Recorder::default());
    let handlers = Handlers {
        application: Arc::new(crate::NoStreams),
        rpc: Arc::new(TestRpc { gate: Arc::new(Semaphore::new(0)), held: Arc::default() }),
        raft: Arc::new(NoStreams),
        bulk: Arc::new(NoStreams),
        litefs: Arc::new(NoStreams),
        blocks: Arc::new(NoStreams),
        joins: Arc::clone(&asked) as _,
    };
    let mesh = Mesh::new(config(ca, 1, Vec::new())).expect("a mesh");
    let listening = mesh.listen_on("127.0.0.1:0", handlers).await.expect("a port");
    JoinServer { asked, listening, mesh }
}

fn request(token: &JoinToken) -> JoinRequest {
    let (_, request_pem) = new_key_and_request().expect("a request");
    JoinRequest {
        token_id: token.id.clone(),
        secret: token.secret(),
        name: "n9".into(),
        address: "h:1".into(),
        request_pem,
        unix_ms: 7,
        engine: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_knows_the_ca_gets_an_answer() {
    let ca = Ca::create("test").expect("a CA");
    let server = join_server(&ca).await;
    let token = JoinToken::create(ca.certificate_pem()).expect("a token");
    let sent = request(&token);
    let address = server.listening.local_addr().to_string();
    let answer = soon("an answer", ask_to_join(&address, &token, &sent)).await.expect("answered");
    assert_eq!(answer, JoinAnswer::Refused("not today, n9".into()));
    assert_eq!(*server.asked.0.lock().expect("a lock"), [sent]);
}

/// authenticated-access: a new node sends its secret only to the cluster of the token.
#[tokio::test(flavor = "multi_thread")]
async fn the_secret_is_not_sent_to_another_cluster() {
    let ca = Ca::create("test").expect("a CA");
    let other = Ca::create("test").expect("a CA");
    let server = join_server(&ca).await;
    let token = JoinToken::create(other.certificate_pem()).expect("a token");
    let address = server.listening.local_addr().to_string();
    let asked = soon("an error", ask_to_join(&address, &token, &request(&token))).await;
    assert!(matches!(asked, Err(JoinError::Stranger { .. })), "{asked:?}");
    assert!(server.asked.0.lock().expect("a lock").is_empty());
}

/// While a CA is rotated, both CAs are trusted. New connections use the new certificate.
#[tokio::test(flavor = "multi_thread")]
async fn identities_are_changed_while_the_mesh_runs() {
    let old = Ca::create("test").expect("a CA");
    let new = Ca::create("test").expect("a CA");
    let both = format!("{}{}", old.certificate_pem(), new.certificate_pem());
    let nodes = nodes(&old, 2).await;
    let one = &nodes[0];
    let two = &nodes[1];
    let fresh = |name| new.issue(name).expect("an identity");
    let refused = one.mesh.set_identity(&fresh("node1"), old.certificate_pem());
    assert!(matches!(refused, Err(MeshError::Identity { .. })), "{refused:?}");
    for node in [one, two] {
        let identity = old.issue(&node.mesh.local().name).expect("an identity");
        node.mesh.set_identity(&identity, &both).expect("trusted");
    }
    one.mesh.set_identity(&fresh("node1"), &both).expect("good");
    two.mesh.connect(NodeId(1), Purpose::Bulk).await.expect("the new one is trusted");
    two.mesh.set_identity(&fresh("node2"), new.certificate_pem()).expect("good");
    one.mesh.connect(NodeId(2), Purpose::Bulk).await.expect("as here");
    let token = JoinToken::create(new.certificate_pem()).expect("a token");
    let server = join_server(&new).await;
    server.mesh.set_identity(&fresh("node1"), &both).expect("good");
    let address = server.listening.local_addr().to_string();
    let joined = ask_to_join(&address, &token, &request(&token)).await;
    assert!(matches!(joined, Ok(JoinAnswer::Refused(_))), "{joined:?}");
}
