//! The HTTP/1.1 server of a node's API.
//!
//! [`serve`] listens on a Unix socket and on a TCP address. Each listener has its own router, because the listener
//! decides which requests need a token. The routes come from the declarations of the requests. The number of
//! connections, and the size of a request's head and the time for it, are limited here, so that no client can exhaust
//! the node.

use std::fs::Permissions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::routing::{MethodFilter, on};
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with,
};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::access::{AccessPolicy, ListenerKind};
use crate::context::Rejection;
use crate::events::{STREAMS_MAX, Streams};
use crate::node::{Applications, ByteStream, Console, Engine};
use crate::viewer::ClientConnection;
use crate::{context, openapi};
use litefs_py_base::ShortPath;
use litefs_py_config::ApiSettings;

/// How long a request's head may take to arrive, and how long a connection may be idle. Tests wait less.
const HEAD_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 3 } else { 30 });

/// The largest head of a request, in bytes, and its header lines.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 64;

/// The connection limit of each listener. It is separate for each, so that network clients cannot block the socket.
/// Streams of events may take half of it.
const CONNECTIONS_MAX: usize = 2 * STREAMS_MAX;

/// How long accepting pauses when it fails, as it does without free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The shortest time between two warnings about failed accepts.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Where to listen, and who may ask.
#[derive(Clone)]
pub struct Options {
    pub listen: Option<SocketAddr>,
    pub socket: Option<PathBuf>,
    /// The group of the socket; by default that of the process.
    pub socket_group: Option<u32>,
    pub token_file: Option<PathBuf>,
    /// This setting can change while the API is running.
    pub expose_metrics: Arc<AtomicBool>,
    /// `None` if this node cannot run applications.
    pub applications: Option<Arc<dyn Applications>>,
}

impl Options {
    /// Takes the options from the configuration. The caller looks up the group's id.
    #[must_use]
    pub fn new(settings: &ApiSettings, socket_group: Option<u32>) -> Self {
        Self {
            listen: Some(settings.listen),
            socket: Some(settings.socket.clone()),
            socket_group,
            token_file: settings.token_file.clone(),
            expose_metrics: Arc::new(AtomicBool::new(settings.expose_metrics)),
            applications: None,
        }
    }
}

/// Why the API could not begin.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error(
        "the API cannot listen on {address}: {source}; choose another address or port in api.listen"
    )]
    Listen { address: SocketAddr, source: io::Error },
    #[error("the API cannot listen on the socket {}: {source}; see api.socket", .path.display())]
    Socket { path: PathBuf, source: io::Error },
}

/// The running API. Dropping it stops the API at once, while [`Serving::stop`] stops it gracefully.
pub struct Serving {
    local_addr: Option<SocketAddr>,
    socket: Option<PathBuf>,
    stop: CancellationToken,
    listeners: JoinSet<()>,
}

impl Serving {
    /// Where it listens. If the options said port 0, the system has chosen one.
    #[must_use]
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.local_addr
    }

    /// Accepts no more requests, finishes the present ones within `timeout`, and removes the socket.
    pub async fn stop(mut self, timeout: Duration) {
        self.stop.cancel();
        let drained = async { while self.listeners.join_next().await.is_some() {} };
        if tokio::time::timeout(timeout, drained).await.is_err() {
            tracing::warn!("the API's last requests were cut off after {timeout:?}");
        }
        if let Some(path) = &self.socket
            && let Err(error) = std::fs::remove_file(path)
        {
            tracing::warn!(path = %path.display(), "cannot remove the socket: {error}");
        }
    }
}

/// Binds the listeners, and serves them in background tasks. The handlers get their answers from two parts of the node:
/// `engine` replicates the databases, and `console` provides events, diagnostics and restores.
///
/// # Errors
/// It cannot listen on one of the addresses; then it listens on none.
pub async fn serve(
    engine: Arc<dyn Engine>,
    console: Arc<dyn Console>,
    options: Options,
) -> Result<Serving, ApiError> {
    // Bind both before serving either, so that a failure leaves nothing running.
    let tcp = match options.listen {
        Some(address) => Some(
            TcpListener::bind(address)
                .await
                .map_err(|source| ApiError::Listen { address, source })?,
        ),
        None => None,
    };
    let unix = match &options.socket {
        Some(path) => Some(
            bind_socket(path, options.socket_group)
                .and_then(UnixListener::from_std)
                .map_err(|source| ApiError::Socket { path: path.clone(), source })?,
        ),
        None => None,
    };
    let stop = CancellationToken::new();
    let mut listeners = JoinSet::new();
    // The two listeners get the same policy, and so share the logins. Only `listener` is changed for TCP, below.
    let mut policy = AccessPolicy {
        listener: ListenerKind::Socket,
        expose_metrics: options.expose_metrics,
        token_file: options.token_file.map(Arc::new),
        logins: Arc::default(),
    };
    let router_for = |policy: &AccessPolicy| {
        router(&Arc::new(context::ListenerState {
            engine: Arc::clone(&engine),
            console: Arc::clone(&console),
            applications: options.applications.clone(),
            policy: policy.clone(),
            streams: Streams::new(stop.clone()),
        }))
    };
    let mut local_addr = None;
    if let Some(listener) = unix {
        listeners.spawn(accept_loop(Listener::Unix(listener), router_for(&policy), stop.clone()));
    }
    if let Some(listener) = tcp {
        local_addr = listener.local_addr().ok();
        // If the address cannot be read, the listener counts as one on the network, which is the stricter kind.
        let loopback = local_addr.is_some_and(|address| address.ip().is_loopback());
        policy.listener = if loopback { ListenerKind::Loopback } else { ListenerKind::Network };
        listeners.spawn(accept_loop(Listener::Tcp(listener), router_for(&policy), stop.clone()));
    }
    Ok(Serving { local_addr, socket: options.socket, stop, listeners })
}

/// Builds the router of one listener.
fn router(node: &Arc<context::ListenerState>) -> Router {
    let mut router = Router::new();
    // The route for `GET` answers `HEAD` too, without the body.
    for route in openapi::all_routes().into_iter().filter(|route| route.method != Method::HEAD) {
        let Ok(method) = MethodFilter::try_from(route.method.clone()) else { continue };
        let (path, node, route) = (route.path, Arc::clone(node), Arc::new(route));
        let handler = move |request| async move { context::answer(node, &route, request).await };
        router = router.route(path, on(method, handler));
    }
    let nothing = "there is nothing at this path; GET /openapi.json lists what there is";
    let wrong_method = "this path does not answer this method";
    router
        .fallback(async move || Rejection::new(StatusCode::NOT_FOUND, nothing))
        .method_not_allowed_fallback(async move || {
            Rejection::new(StatusCode::METHOD_NOT_ALLOWED, wrong_method)
        })
}

enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    /// Accepts a connection. For TCP, it also returns the two addresses, from which the local user can be looked up.
    async fn accept(&self) -> io::Result<(Box<dyn ByteStream>, Option<Arc<ClientConnection>>)> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, client) = listener.accept().await?;
                stream.set_nodelay(true)?;
                let ends = ClientConnection::new(client, stream.local_addr()?);
                Ok((Box::new(stream), Some(ends)))
            }
            Listener::Unix(listener) => Ok((Box::new(listener.accept().await?.0), None)),
        }
    }
}

/// Accepts connections until `stop` is cancelled, and then waits for the open ones to end.
async fn accept_loop(listener: Listener, router: Router, stop: CancellationToken) {
    let free_slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    let mut last_warning: Option<Instant> = None;
    loop {
        let stream = tokio::select! {
            stream = listener.accept() => stream,
            () = stop.cancelled() => break,
            // Reap the tasks of finished connections.
            Some(_) = connections.join_next() => continue,
        };
        match stream {
            // With too many connections, a new one is closed at once: the client sees that and can retry.
            Ok((stream, ends)) => {
                if let Ok(permit) = free_slots.clone().try_acquire_owned() {
                    let router = router.clone();
                    let stop = stop.clone();
                    connections.spawn(async move {
                        serve_connection(stream, ends, router, stop).await;
                        drop(permit);
                    });
                }
            }
            Err(error) => {
                if last_warning.is_none_or(|time| time.elapsed() > WARNING_INTERVAL) {
                    tracing::warn!("the API cannot accept a connection: {error}");
                    last_warning = Some(Instant::now());
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Serves one connection. After `stop` is cancelled, it finishes the current request and closes.
async fn serve_connection(
    stream: Box<dyn ByteStream>,
    ends: Option<Arc<ClientConnection>>,
    router: Router,
    stop: CancellationToken,
) {
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX);
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: Request<Incoming>| {
        // Handlers find the connection's addresses here, to look up which local user is asking.
        if let Some(ends) = &ends {
            request.extensions_mut().insert(Arc::clone(ends));
        }
        router.call(request)
    });
    let connection = http.serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection.with_upgrades());
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!("a connection of the API ended early: {error}");
    }
}

/// How many connections may wait to be accepted on the Unix socket.
const BACKLOG: i32 = 128;

/// Listens on a non-blocking Unix socket of mode 0660, which no other user can open at any moment. Its path may be
/// longer than the system allows for sockets. A socket left by an earlier process is replaced atomically. The directory
/// is created if it is missing, because /run is empty after each boot.
///
/// # Errors
/// The directory cannot be created or written to, or the group cannot be set.
pub fn bind_socket(
    path: &Path,
    group: Option<u32>,
) -> io::Result<std::os::unix::net::UnixListener> {
    let Some(name) = path.file_name() else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path names no socket"));
    };
    // The socket is bound as `.NAME.PID` in the same directory, and then renamed to `path`.
    let mut temporary_name = std::ffi::OsString::from(".");
    temporary_name.push(name);
    temporary_name.push(format!(".{}", std::process::id()));
    let temporary = path.with_file_name(temporary_name);
    if let Some(directory) = path.parent().filter(|directory| !directory.as_os_str().is_empty()) {
        std::fs::create_dir_all(directory)?;
    }
    match std::fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = bind_new(&temporary, group).and_then(|listener| {
        std::fs::rename(&temporary, path)?;
        Ok(listener)
    });
    if listener.is_err() {
        // Best effort: the error that counts is the one above.
        let _ = std::fs::remove_file(&temporary);
    }
    listener
}

/// Binds a socket at a path that is free. Nobody can connect before `listen`, and by then its mode and its group are
/// set.
fn bind_new(path: &Path, group: Option<u32>) -> io::Result<std::os::unix::net::UnixListener> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    // `short` leads to the same place, by a path that fits into the 108 bytes of `sun_path`.
    let short = ShortPath::for_socket(path)?;
    bind(&socket, &SocketAddrUnix::new(short.as_path())?)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o660))?;
    if group.is_some() {
        std::os::unix::fs::chown(path, None, group)?;
    }
    listen(&socket, BACKLOG)?;
    Ok(std::os::unix::net::UnixListener::from(socket))
}
