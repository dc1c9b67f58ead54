//! The process that serves one `litefs-py app exec`: it runs the command inside the application, and relays its streams
//! and its exit code.
//!
//! The application's watchdog starts this process (`litefs-py run-exec`) for each connection, with that connection as
//! its standard input. The client sends a [`Frame::Request`], and then input whenever the session asks for it. The
//! session sends the output, and finally [`Frame::Exit`]. If the client goes away first, the command is stopped.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, ChildStdin};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::process_context::ProcessContext;
use super::{ExecRequest, Frame, PIECE_BYTES};
use crate::clock::CHECK_INTERVAL;
use crate::confinement::{IGNORED_ANCESTOR, confine_thread};
use crate::error::GuardError;
use crate::processes::signal_marked;
use crate::running::{RunningInstance, container_of};
use crate::signals::Signals;
use crate::tool;

/// The processes of one command have a random value in this variable, by which they are found for a stop. Docker passes
/// no signal on to them.
const MARKER_VARIABLE: &str = "LITEFS_PY_EXEC";

/// A command whose client is gone gets SIGTERM, and SIGKILL after this time.
const STOP_TIME: Duration = Duration::from_secs(10);

/// The exit codes of a shell for a command that it cannot run or cannot find, and what it adds to the number of a fatal
/// signal.
const CANNOT_RUN: u8 = 126;
const NOT_FOUND: u8 = 127;
const SIGNALLED: i32 = 128;

/// The sending half of the connection to the client. The lock keeps concurrent frames whole.
struct Client(Mutex<OwnedWriteHalf>);

impl Client {
    async fn send(&self, frame: Frame) -> io::Result<()> {
        frame.write(&mut *self.0.lock().await).await
    }

    /// Tells the client why its command was not run, with an exit code.
    async fn refuse(&self, why: &str, code: u8) -> io::Result<()> {
        self.send(Frame::Errors(format!("litefs-py: {why}\n").into_bytes())).await?;
        self.send(Frame::Exit(code)).await
    }

    /// Sends an output stream of the command to the client, in frames of one kind, until it ends.
    async fn pass_on(
        &self,
        stream: Option<impl AsyncRead + Unpin>,
        frame: fn(Vec<u8>) -> Frame,
    ) -> io::Result<()> {
        let Some(mut stream) = stream else { return Ok(()) };
        let mut buffer = vec![0; PIECE_BYTES];
        while let len @ 1.. = stream.read(&mut buffer).await? {
            self.send(frame(buffer[..len].to_vec())).await?;
        }
        Ok(())
    }

    /// Asks the client for one piece of input after the other, and writes each to the command. Returns `None` when the
    /// input has ended, or the command has closed it.
    async fn feed(&self, mut pieces: mpsc::Receiver<Vec<u8>>, mut to: ChildStdin) -> Option<()> {
        loop {
            self.send(Frame::WantsInput).await.ok()?;
            let piece = pieces.recv().await.filter(|piece| !piece.is_empty())?;
            to.write_all(&piece).await.ok()?;
        }
    }
}

/// Builds the command of a request: `docker exec` for a Compose project, and otherwise the program itself in the
/// context of the application's main process.
async fn prepare(
    running: &RunningInstance,
    request: &ExecRequest,
    marker: &str,
) -> Result<Command, GuardError> {
    let service = request.service.as_deref();
    let Some((program, arguments)) = request.command.split_first() else {
        return Err(GuardError::Usage("give a command after --".into()));
    };
    if let RunningInstance::Project(project) = running {
        let container = container_of(project, service).await?;
        let mut docker = tool::command("docker");
        docker.args(["exec", "--interactive", &format!("--env={MARKER_VARIABLE}={marker}")]);
        docker.arg(container.id).args(&request.command);
        return Ok(docker);
    }
    let cannot_look = GuardError::system("look at the application's main process");
    let context =
        ProcessContext::from_pid(running.main_process(service).await?).map_err(&cannot_look)?;
    let mut command = tool::command(program);
    command.args(arguments);
    match running {
        RunningInstance::Service(unit) => {
            command.env_clear().envs(unit.environment().map_err(&cannot_look)?);
        }
        // This is the only thread of the runtime, so it is the one that starts the command.
        RunningInstance::Process { writable, .. } if !writable.is_empty() => {
            confine_thread(writable).map_err(GuardError::system("run the command"))?;
        }
        _ => {}
    }
    context.apply(&mut command);
    command.env(MARKER_VARIABLE, marker);
    Ok(command)
}

/// Relays the streams of the command until it has ended, and sends its exit code. Returns that, or `None` if the client
/// is gone.
async fn relay_streams(child: &mut Child, from: &mut OwnedReadHalf, client: &Client) -> Option<u8> {
    let (stdin, stdout, stderr) = (child.stdin.take()?, child.stdout.take(), child.stderr.take());
    let (pass_on, pieces) = mpsc::channel(1);
    let until_gone = async {
        while let Ok(Frame::Input(piece)) = Frame::read(from).await {
            // It fails if the command has closed its input.
            let _ = pass_on.send(piece).await;
        }
    };
    let feed = async {
        client.feed(pieces, stdin).await;
        std::future::pending::<()>().await;
    };
    let finish = async {
        let streams =
            (client.pass_on(stdout, Frame::Output), client.pass_on(stderr, Frame::Errors));
        let ((), (), status) = tokio::try_join!(streams.0, streams.1, child.wait()).ok()?;
        let code = status.code().or(status.signal().map(|signal| SIGNALLED + signal))?;
        let code = u8::try_from(code).ok()?;
        // The other branches must not be dropped in the middle of a frame before this.
        client.send(Frame::Exit(code)).await.ok().map(|()| code)
    };
    tokio::select! {
        code = finish => code,
        () = until_gone => None,
        () = feed => None,
    }
}

/// Stops all processes with the marker. Docker may not have started the command yet, so this goes on until `child`,
/// which may be `docker exec`, has ended too.
async fn stop(child: &mut Child, marker: &str) {
    let signal = |signal| signal_marked(MARKER_VARIABLE, marker, signal);
    let began = Instant::now();
    let mut has_sent_term = false;
    while began.elapsed() < STOP_TIME {
        // A stopped process needs SIGCONT to act on SIGTERM, and it does nothing to the others.
        let is_left = signal(if has_sent_term { Signal::CONT } else { Signal::TERM });
        has_sent_term |= is_left;
        if !is_left && !matches!(child.try_wait(), Ok(None)) {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
    signal(Signal::KILL);
    // It fails if the process has ended.
    let _ = child.start_kill();
}

/// The main function of a session, for this running application.
pub async fn run(running: &RunningInstance) -> io::Result<()> {
    // When the application is stopped, the command gets the signal too. This process ignores it, to pass on the last
    // output.
    let _ignored = Signals::new()?;
    // With this name, the guard does not report the command's refused writes. Whoever runs a command sees its errors,
    // which say nothing about the application.
    rustix::thread::set_name(IGNORED_ANCESTOR)?;
    let connection =
        std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    connection.set_nonblocking(true)?;
    let (mut from, to) = UnixStream::from_std(connection)?.into_split();
    let client = Client(Mutex::new(to));
    serve(running, &mut from, &client).await?;
    // The client may still be sending input. If that met a closed socket, the nodes would drop the connection, with the
    // exit code that is on its way. The client closes it when it has the code.
    let _ = timeout(STOP_TIME, tokio::io::copy(&mut from, &mut tokio::io::sink())).await;
    Ok(())
}

/// Reads the request, and runs its command to the end.
async fn serve(
    running: &RunningInstance,
    from: &mut OwnedReadHalf,
    client: &Client,
) -> io::Result<()> {
    let Frame::Request(request) = Frame::read(from).await? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let marker = format!("{:032x}", rand::random::<u128>());
    let mut command = match prepare(running, &request, &marker).await {
        Ok(command) => tokio::process::Command::from(command),
        Err(error) => return client.refuse(&error.to_string(), CANNOT_RUN).await,
    };
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            let code = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { CANNOT_RUN };
            let program = command.as_std().get_program().display();
            return client.refuse(&format!("cannot run {program}: {error}"), code).await;
        }
    };
    if relay_streams(&mut child, from, client).await.is_none() {
        stop(&mut child, &marker).await;
    }
    Ok(())
}
