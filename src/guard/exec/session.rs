//! The process that serves one `litefs-py app exec`: it runs the command inside the application, and relays its streams
//! and its exit code.
//!
//! The *watchdog*, the process that has started the application, starts this *session* (`litefs-py run-exec`) for each
//! connection, with that connection as its standard input. The client may be on another machine, and the litefs-py
//! daemons relay its bytes. It sends a [`Frame::Request`], and then input whenever the session asks for it. The session
//! sends the output, and finally [`Frame::Exit`]. If the client goes away first, the command is stopped.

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
use crate::confinement::{UNREPORTED_PROCESS_NAME, confine_thread};
use crate::error::GuardError;
use crate::processes::signal_marked;
use crate::running::{RunningInstance, container_of};
use crate::signals::Signals;
use crate::tool;

/// The processes of one command have a random value, the *marker*, in this variable. [`stop`] finds them by it, because
/// `docker exec` passes no signal on to them.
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

    /// Sends an output stream of the command to the client until it ends. `frame` wraps each piece.
    async fn send_output(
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
    async fn feed_input(
        &self,
        mut pieces: mpsc::Receiver<Vec<u8>>,
        mut stdin: ChildStdin,
    ) -> Option<()> {
        loop {
            self.send(Frame::WantsInput).await.ok()?;
            let piece = pieces.recv().await.filter(|piece| !piece.is_empty())?;
            stdin.write_all(&piece).await.ok()?;
        }
    }
}

/// Builds the command of a request: `docker exec` for a Compose project, and otherwise the program itself in the
/// context of the application's main process. If Landlock limits the application's writes, this function puts the
/// calling thread under the same limits.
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
    let read_error = GuardError::system("look at the application's main process");
    let context =
        ProcessContext::from_pid(running.main_process(service).await?).map_err(&read_error)?;
    let mut command = tool::command(program);
    command.args(arguments);
    match running {
        RunningInstance::Service(unit) => {
            command.env_clear().envs(unit.environment().map_err(&read_error)?);
        }
        // The application may write only to `writable`. A child inherits Landlock's limits from the thread that starts it,
        // which is this one, because the runtime has no other.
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
async fn relay_streams(
    child: &mut Child,
    from_client: &mut OwnedReadHalf,
    client: &Client,
) -> Option<u8> {
    let (stdin, stdout, stderr) = (child.stdin.take()?, child.stdout.take(), child.stderr.take());
    // Reading from the client and writing to the command are separate, so that the client's end is noticed even while
    // the command does not read.
    let (input_sender, input_receiver) = mpsc::channel(1);
    let read_until_client_is_gone = async {
        while let Ok(Frame::Input(piece)) = Frame::read(from_client).await {
            // It fails if the command has closed its input.
            let _ = input_sender.send(piece).await;
        }
    };
    let feed_input = async {
        client.feed_input(input_receiver, stdin).await;
        // The command goes on after the end of its input.
        std::future::pending::<()>().await;
    };
    let send_output_and_exit_code = async {
        let output = client.send_output(stdout, Frame::Output);
        let errors = client.send_output(stderr, Frame::Errors);
        let ((), (), status) = tokio::try_join!(output, errors, child.wait()).ok()?;
        let code = status.code().or(status.signal().map(|signal| SIGNALLED + signal))?;
        let code = u8::try_from(code).ok()?;
        // The exit code is sent here, and not after the `select!`. That drops `feed_input`, possibly in the middle of a
        // frame, after which the client could read no further one.
        client.send(Frame::Exit(code)).await.ok().map(|()| code)
    };
    tokio::select! {
        code = send_output_and_exit_code => code,
        () = read_until_client_is_gone => None,
        () = feed_input => None,
    }
}

/// Stops all processes with the marker, by SIGTERM and after [`STOP_TIME`] by SIGKILL. `child` may be a `docker exec`
/// that has not started the command yet, so this keeps looking for such processes until `child` has ended too.
async fn stop(child: &mut Child, marker: &str) {
    // It returns whether there was any process to signal.
    let signal_all = |signal| signal_marked(MARKER_VARIABLE, marker, signal);
    let began = Instant::now();
    let mut has_sent_term = false;
    while began.elapsed() < STOP_TIME {
        // SIGTERM is sent once. The later rounds send SIGCONT, which a suspended process needs to act on SIGTERM. To
        // the others it does nothing, but it shows whether they are still there.
        let has_processes = signal_all(if has_sent_term { Signal::CONT } else { Signal::TERM });
        has_sent_term |= has_processes;
        if !has_processes && !matches!(child.try_wait(), Ok(None)) {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
    signal_all(Signal::KILL);
    // It fails if the process has ended.
    let _ = child.start_kill();
}

/// The main function of a session, for this running application.
pub async fn run(running: &RunningInstance) -> io::Result<()> {
    // When the application is stopped, this process and the command get the signal too. These handlers keep this process
    // alive, so that it can pass on the command's last output.
    let _ignored = Signals::new()?;
    // litefs-py reports the writes that an application is refused, except for the descendants of a process with this name.
    // The command's refused writes say nothing about the application, and its user sees the errors anyway.
    rustix::thread::set_name(UNREPORTED_PROCESS_NAME)?;
    let connection =
        std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    connection.set_nonblocking(true)?;
    let (mut from_client, to_client) = UnixStream::from_std(connection)?.into_split();
    let client = Client(Mutex::new(to_client));
    serve(running, &mut from_client, &client).await?;
    // Discard further input until the client, having got the exit code, closes the connection. If its input met a closed
    // socket, the relaying daemons would drop the connection, and with it the exit code that is on its way.
    let _ = timeout(STOP_TIME, tokio::io::copy(&mut from_client, &mut tokio::io::sink())).await;
    Ok(())
}

/// Reads the request, and runs its command to the end.
async fn serve(
    running: &RunningInstance,
    from_client: &mut OwnedReadHalf,
    client: &Client,
) -> io::Result<()> {
    let Frame::Request(request) = Frame::read(from_client).await? else {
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
    if relay_streams(&mut child, from_client, client).await.is_none() {
        stop(&mut child, &marker).await;
    }
    Ok(())
}
