//! The page, and the stream of events.

use super::*;
use litefs_py_base::console::{EventFilter, EventStart, EventType};
use litefs_py_base::{Checksum, DatabaseName, Position, Txid};

const BROWSER: &str = "accept: text/html,application/xhtml+xml,*/*;q=0.8\r\n\r\n";

/// Opens a stream, and reads until it has this text.
async fn read_until(api: &Api, head: &str, wanted: &str) -> (TcpStream, String) {
    let mut stream = api.tcp().await;
    stream.write_all(format!("{head}\r\nhost: x\r\n\r\n").as_bytes()).await.unwrap();
    let mut text = Vec::new();
    while !String::from_utf8_lossy(&text).contains(wanted) {
        let read = tokio::time::timeout(Duration::from_secs(20), stream.read_buf(&mut text)).await;
        assert!(matches!(read, Ok(Ok(1..))), "no {wanted:?} in {}", String::from_utf8_lossy(&text));
    }
    (stream, String::from_utf8(text).unwrap())
}

#[tokio::test]
async fn a_browser_gets_the_page_and_a_load_balancer_its_answer() {
    let api = Api::loopback().await;
    api.engine.change(|status| status.role = Role::Replica);
    let sent = api.send("GET", "/", BROWSER).await;
    assert!(sent.code == 303 && sent.head.contains("location: /ui"), "{}", sent.head);
    let java = "user-agent: Java/17\r\naccept: text/html, image/gif, */*; q=.2\r\n\r\n";
    for (method, path, more) in [
        ("GET", "/", "\r\n"),
        ("GET", "/", "accept: */*\r\n\r\n"),
        ("GET", "/", java),
        ("OPTIONS", "/", BROWSER),
        ("GET", "/primary", BROWSER),
    ] {
        assert_eq!(api.send(method, path, more).await.code, 503, "{method} {path} {more}");
    }
}

/// authenticated-access: no data leaves the machine without the token.
#[tokio::test]
async fn off_loopback_only_the_empty_page_comes_without_the_token() {
    let api = Api::new("0.0.0.0:0", WITH_TOKEN, PRIVATE_METRICS).await;
    let page = api.get("/ui").await;
    assert!(page.code == 200 && page.head.contains("content-security-policy: default-src 'none'"));
    for path in ["/events", "/nodes", "/doctor", "/restore"] {
        assert_eq!(api.get(path).await.code, 401, "{path}");
    }
    assert_eq!(Api::loopback().await.post("/restore", None, "").await.code, 401);
}

#[tokio::test]
async fn a_stream_has_events_and_then_the_id_that_the_filter_reached() {
    let api = Api::loopback().await;
    let (_, text) = read_until(&api, "GET /events HTTP/1.1", "id: 122\n\n").await;
    let data = r#"{"id":121,"type":"leader","term":7,"leader":"n1"}"#;
    assert!(text.contains(&format!("event: leader\nid: 121\ndata: {data}\n\n")), "{text}");
    assert!(text.contains("content-type: text/event-stream"), "{text}");
}

#[tokio::test]
async fn the_query_says_where_a_stream_begins_and_what_it_has() {
    let api = Api::loopback().await;
    let subscribed = async |head: &str| {
        read_until(&api, head, "retry").await;
        api.engine.subscribed.lock().unwrap().take().unwrap()
    };
    let databases = vec!["a*".to_owned(), "b c&.db".to_owned()];
    assert_eq!(
        subscribed("GET /events?after=5&database=a*&database=b%20c%26.db&type=leader HTTP/1.1")
            .await,
        (EventStart::AfterId(5), EventFilter { databases, types: vec![EventType::Leader] })
    );
    let again = subscribed("GET /events?after=5 HTTP/1.1\r\nlast-event-id: 9").await;
    assert_eq!(again.0, EventStart::AfterId(9));
    let at = Position { txid: Txid(31), checksum: Checksum(Checksum::FLAG) };
    let after = subscribed(&format!("GET /events?database=a.db&after={at} HTTP/1.1")).await;
    assert_eq!(after.0, EventStart::AfterPosition(DatabaseName::new("a.db").unwrap(), at));
    for query in ["after=x", "after=-1", &format!("after={at}"), "type=rows", "since=1"] {
        assert_eq!(api.get(&format!("/events?{query}")).await.code, 400, "{query}");
    }
}

/// bounded-answer: endless streams keep neither a health check nor a stop waiting.
#[tokio::test]
async fn streams_leave_room_for_health_checks_and_end_with_the_api() {
    let api = Api::loopback().await;
    let mut streams = Vec::new();
    for _ in 0..crate::events::STREAMS_MAX {
        streams.push(read_until(&api, "GET /events HTTP/1.1", "id: 121").await.0);
    }
    assert_eq!(api.get("/events").await.code, 503);
    assert_eq!(api.get("/health").await.code, 200);
    let stopped = api.serving.stop(Duration::from_hours(1));
    tokio::time::timeout(Duration::from_secs(20), stopped).await.expect("a stream held the stop");
}
