mod copies;

use std::fs;
use std::path::Path;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::*;
use litefs_py_base::{EntryId, NodeId};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const W: NodeId = NodeId(9);

#[expect(clippy::unnecessary_wraps, reason = "the record takes options")]
fn entry(term: u64, index: u64) -> Option<EntryId> {
    Some(EntryId { term, index })
}

fn first_record() -> WitnessRecord {
    let owner = Some(Owner { id: 7, cluster: "app".into() });
    WitnessRecord { owner, voter: Some(W), ..WitnessRecord::default().emptied() }
}

fn swap(next: WitnessRecord) -> Question {
    let caller = next.holder.map(|node| crate::Caller {
        node,
        process: node.0,
        credibility: crate::Credibility::Paired,
        silence_max_ms: 0,
        voter: next.voter,
        last_entry: next.floor,
        committed: None,
        last_record: None,
        receipt: Some(0),
    });
    Question { swap: Some(next), caller, ..Question::default() }
}

struct Running {
    address: String,
    token: String,
    task: JoinHandle<()>,
}

impl Running {
    async fn start(directory: &Path) -> Self {
        let store = Store::open(directory).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let token = store.token().to_string();
        Self { address, token, task: tokio::spawn(serve(listener, store)) }
    }

    fn client(&self) -> Client {
        Client::new(&self.address, &self.token)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[test]
fn the_vote_is_lent_to_one_node_at_a_time() {
    cov_mark::check!(lent_vote_is_not_lent_again);
    let lent = first_record().with_holder(Some(A), entry(1, 5));
    assert_eq!(lent.may_lend(W, B, entry(9, 9)), Err(LoanRefusal::Held(A)));
    assert_eq!(lent.may_lend(W, A, entry(1, 5)), Ok(()));
}

#[test]
fn a_borrower_has_all_that_was_committed_at_the_last_swap() {
    let returned = first_record().with_holder(Some(A), entry(2, 5)).with_holder(None, entry(2, 8));
    for old in [None, entry(2, 7), entry(1, 20)] {
        assert_eq!(returned.may_lend(W, B, old), Err(LoanRefusal::Behind));
    }
    assert_eq!(returned.may_lend(W, B, entry(2, 8)), Ok(()));
    assert_eq!(returned.with_holder(Some(B), None).floor, entry(2, 8));
}

#[test]
fn only_the_record_of_this_vote_lends_it() {
    cov_mark::check!(empty_witness_refuses);
    assert_eq!(WitnessRecord::default().may_lend(W, A, entry(1, 1)), Err(LoanRefusal::NoRecord));
    assert_eq!(first_record().may_lend(NodeId(8), A, entry(1, 1)), Err(LoanRefusal::NoRecord));
}

#[test]
fn a_swap_succeeds_once_and_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = Store::open(directory.path()).unwrap();
    assert!(matches!(Store::open(directory.path()), Err(StoreError::InUse(_))));
    assert!(store.answer(swap(first_record())).is_swapped);
    let [of_a, of_b] = [A, B].map(|node| first_record().with_holder(Some(node), None));
    assert!(!store.answer(Question { caller: None, ..swap(of_a.clone()) }).is_swapped);
    assert!(store.answer(swap(of_a.clone())).is_swapped);
    assert!(!store.answer(swap(of_a.clone())).is_swapped);
    let refused = store.answer(swap(of_b));
    assert_eq!((refused.is_swapped, &refused.record, refused.fault), (false, &of_a, None));
    let token = store.token().to_string();
    drop(store);
    let store = Store::open(directory.path()).unwrap();
    assert_eq!((store.record(), store.token().to_string()), (&of_a, token));
}

#[test]
fn a_swap_that_cannot_be_written_fails_and_the_fault_is_reported_until_it_ends() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = Store::open(directory.path()).unwrap();
    let obstacle = directory.path().join(".witness.json.tmp");
    fs::create_dir(&obstacle).unwrap();
    let failed = store.answer(swap(first_record()));
    assert_eq!((failed.is_swapped, failed.record), (false, WitnessRecord::default()));
    assert!(store.answer(Question::default()).fault.is_some());
    fs::remove_dir(&obstacle).unwrap();
    assert_eq!(store.answer(Question::default()).fault, None);
    fs::remove_file(directory.path().join("witness.json")).unwrap();
    assert!(store.answer(Question::default()).fault.is_some());
}

#[test]
fn a_damaged_or_later_file_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let open = |content: &str| {
        fs::write(directory.path().join("witness.json"), content).unwrap();
        Store::open(directory.path())
    };
    assert!(matches!(open(""), Err(StoreError::Damaged { .. })));
    assert!(matches!(open("[1]"), Err(StoreError::Damaged { .. })));
    assert!(matches!(open(r#"{"version": 2}"#), Err(StoreError::LaterVersion(_))));
}

#[test]
fn the_format_of_the_record_is_unchanged() {
    let text = r#"{"generation":2,"owner":{"id":7,"cluster":"app"},"voter":9,"holder":1,"floor":{"term":3,"index":4}}"#;
    let record = first_record().with_holder(Some(A), entry(3, 4));
    assert_eq!(serde_json::to_string(&record).unwrap(), text);
}

#[test]
fn the_messages_of_version_0_3_0_are_read() {
    let request = r#"{"secret":[1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1],"swap":{"generation":1,"owner":null,"voter":18446744073709551615,"holder":null,"floor":null}}"#;
    let record =
        WitnessRecord { voter: Some(NodeId(u64::MAX)), ..WitnessRecord::default().emptied() };
    let read: messages::AuthenticatedQuestion = serde_json::from_str(request).unwrap();
    assert_eq!(read.question, swap(record));
    let written = String::from_utf8(messages::encode(&read)).unwrap();
    assert!(written.starts_with(request.strip_suffix('}').unwrap()), "{written}");

    let answer = r#"{"record":{"generation":0,"owner":null,"voter":null,"holder":null,"floor":null},"is_swapped":false,"unix_ms":5,"fault":null}"#;
    let read: Answer = serde_json::from_str(answer).unwrap();
    assert_eq!(read.recognition, None);
    assert!(serde_json::to_string(&read).unwrap().starts_with(answer.strip_suffix('}').unwrap()));
}

#[tokio::test]
async fn only_the_right_token_reaches_the_record() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let witness = Running::start(directories[0].path()).await;
    let other = Running::start(directories[1].path()).await;
    let (key, _) = witness.token.rsplit_once('.').unwrap();
    let try_swap = async |token: &str| {
        Client::new(&witness.address, token).ask(swap(first_record())).await.map(|it| it.is_swapped)
    };
    let wrong_secret = format!("{key}.{}", "0".repeat(32));
    assert!(matches!(try_swap(&wrong_secret).await, Err(WitnessError::WrongSecret(_))));
    assert!(matches!(try_swap(&other.token).await, Err(WitnessError::OtherKey(_))));
    assert_eq!(try_swap(key).await, Err(TokenError::Damaged.into()));
    assert_eq!(try_swap("lfs1.a.b.c").await, Err(TokenError::Prefix.into()));
    assert_eq!(try_swap(&format!("\u{feff}\"{}\"\r\n", witness.token)).await, Ok(true));

    let client = witness.client();
    client.release(8).await.unwrap();
    assert_eq!(client.ask(Question::default()).await.unwrap().record, first_record());
    client.release(7).await.unwrap();
    assert_eq!(client.ask(Question::default()).await.unwrap().record, first_record().emptied());
}

#[tokio::test]
async fn silent_connections_do_not_keep_a_node_out() {
    let directory = tempfile::tempdir().unwrap();
    let witness = Running::start(directory.path()).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(&witness.address).await.unwrap());
    }
    assert!(witness.client().ask(Question::default()).await.is_ok());
}
