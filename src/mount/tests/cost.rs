//! Counts the requests of a transaction. The project's benchmarks measure its speed.

use std::sync::atomic::Ordering;

use super::fixture::{Fixture, Python};

/// A small WAL transaction takes 8 requests: 6 locks and 2 writes. A read takes 2 to 4 locks. The synchronous setting
/// does not matter, because the kernel answers syncs itself.
#[test]
fn a_small_wal_transaction_is_eight_requests() {
    let fixture = Fixture::start();
    let mut python = Python::start();
    python.run(&format!(
        "c = sqlite3.connect('{}', isolation_level=None); c.execute('pragma journal_mode=wal'); \
         c.execute('pragma synchronous=full'); c.execute('pragma wal_autocheckpoint=0'); \
         c.execute('create table t(n)'); c.execute('insert into t values(0)')",
        fixture.file("app.db")
    ));
    let counts = || {
        let of = &fixture.probes;
        [&of.locks, &of.writes, &of.reads].map(|c| c.load(Ordering::SeqCst))
    };
    let since = |before: [u64; 3]| {
        let now = counts();
        [now[0] - before[0], now[1] - before[1], now[2] - before[2]]
    };
    let before = counts();
    assert_eq!(python.run("for n in range(100): c.execute('update t set n = n + 1')"), "");
    let [locks, writes, reads] = since(before);
    assert!(locks <= 600 && writes <= 200 && reads <= 100, "{locks} {writes} {reads}");
    let before = counts();
    assert_eq!(python.run("for n in range(100): c.execute('select n from t').fetchone()"), "");
    let [locks, writes, _] = since(before);
    assert!(locks <= 400 && writes == 0, "{locks} {writes}");
}
