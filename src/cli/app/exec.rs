//! `litefs-py app exec`: runs a command inside an application, on whichever machine runs that at present.
//!
//! The command waits until the application is ready, and asks the local node for a tunnel to that *instance* (the
//! application's processes on one machine). An instance is identified by its *epoch*, a number that grows each time that
//! the cluster gives a machine the right to run the application. A root ticket, which is a secret file in the node's data
//! directory, proves to the node that the caller is root.
//!
//! A [`Session`] then exchanges frames over the tunnel: standard input goes out, and the output and the exit code come
//! back. This process exits with the remote command's code.

use std::io::{self, Read, Write};
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout};

use super::arguments::IfActive;
use super::local_node;
use crate::run::application_name;
use crate::target::NodeArgs;
use crate::{Exit, Failure, block_on, file_failure};
use litefs_py_api::Client;
use litefs_py_api::requests::{ExecInInstance, GetApplication};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::root_ticket::RootTicket;
use litefs_py_guard::exec::{ExecRequest, Frame, PIECE_BYTES};

/// How long the command waits for an application that is starting or moving.
const START_TIMEOUT: Duration = Duration::from_mins(1);

/// After this much silence, the node is asked whether the instance is still there. Its machine may be frozen.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// What a shell reports for a program that SIGPIPE has ended.
const BROKEN_PIPE: u8 = 141;

/// The arguments of `litefs-py app exec`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
    /// The service of a Compose project in whose container it runs. A project with one service needs none.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    #[command(flatten)]
    if_active: IfActive,
    #[command(flatten)]
    target: NodeArgs,
    /// The command and its arguments. It gets no terminal.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// Waits until the application is ready on its active machine, and returns the epoch of that instance.
async fn await_instance(client: &Client, mut status: ApplicationStatus) -> Result<u64, Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let ApplicationStatus { name, state, index, .. } = &status;
        let is_ready =
            status.node.as_ref().is_some_and(|node| status.serving_nodes().contains(node));
        if is_ready && let Some(epoch) = status.epoch {
            return Ok(epoch);
        }
        if *state == ApplicationState::Stopped || Instant::now() >= deadline {
            let why = format!("{name} is {}, so the command has not run", state.as_str());
            return Err(Failure::new(Exit::Unavailable, why));
        }
        // With `after`, the node answers only when the application has changed, or after some seconds.
        status = client.send(&GetApplication { name: name.clone(), after: Some(*index) }).await?;
    }
}

/// Reads standard input on a thread, and returns a channel of its pieces. The last item is an empty piece or an error.
fn read_input() -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, pieces) = mpsc::channel(1);
    std::thread::spawn(move || {
        loop {
            let mut piece = vec![0; PIECE_BYTES];
            let read = io::stdin().read(&mut piece).map(|len| piece[..len].to_vec());
            let has_data = read.as_ref().is_ok_and(|piece| !piece.is_empty());
            if sender.blocking_send(read).is_err() || !has_data {
                return;
            }
        }
    });
    pieces
}

/// Sends standard input to the remote command, one piece each time that `input_wanted` is notified. An empty piece marks
/// its end.
///
/// This returns only if the input cannot be read. The session then ends without that mark, so that the command does not
/// mistake a part of its input for all of it.
async fn send_input(mut tunnel: impl AsyncWrite + Unpin, input_wanted: &Notify) -> Failure {
    let mut pieces = read_input();
    while let Some(piece) = pieces.recv().await {
        let piece = match piece {
            Ok(piece) => piece,
            Err(error) => return file_failure("read", "the input".as_ref(), &error),
        };
        input_wanted.notified().await;
        // If the connection has ended, `Session::receive` notices and reports that.
        let _ = Frame::Input(piece).write(&mut tunnel).await;
    }
    // All input is sent. The session goes on until the remote command exits.
    std::future::pending().await
}

fn write_and_flush(mut output: impl Write, bytes: &[u8]) -> io::Result<()> {
    output.write_all(bytes)?;
    output.flush()
}

/// One run of a command in the instance `epoch` of the application `name`.
struct Session<'a> {
    client: &'a Client,
    name: &'a str,
    epoch: u64,
}

impl Session<'_> {
    /// Returns whether the node confirms that the instance has been stopped or replaced.
    async fn has_instance_ended(&self) -> bool {
        self.client
            .send(&GetApplication { name: self.name.to_owned(), after: None })
            .await
            .is_ok_and(|status| status.epoch != Some(self.epoch))
    }

    /// Reads the next frame. Returns `None` if the connection or the instance has ended.
    async fn next_frame(&self, tunnel: &mut (impl AsyncRead + Unpin)) -> Option<Frame> {
        let mut frame = pin!(Frame::read(tunnel));
        loop {
            match timeout(SILENCE_MAX, &mut frame).await {
                Ok(frame) => return frame.ok(),
                Err(_) if self.has_instance_ended().await => return None,
                Err(_) => {}
            }
        }
    }

    /// Returns the failure for a tunnel that has ended before the command's exit code arrived.
    fn broken_off(&self) -> Failure {
        let why = format!(
            "{} or its node has stopped while the command ran, so that may be done only in part",
            self.name
        );
        Failure::new(Exit::TryAgain, why)
    }

    /// Prints the remote command's output until it exits, and returns its exit code. Notifies `input_wanted` whenever the
    /// other side asks for more input.
    async fn receive(
        &self,
        mut tunnel: impl AsyncRead + Unpin,
        input_wanted: &Notify,
    ) -> Result<u8, Failure> {
        loop {
            let written = match self.next_frame(&mut tunnel).await {
                Some(Frame::WantsInput) => {
                    input_wanted.notify_one();
                    continue;
                }
                Some(Frame::Output(bytes)) => write_and_flush(io::stdout(), &bytes),
                Some(Frame::Errors(bytes)) => write_and_flush(io::stderr(), &bytes),
                Some(Frame::Exit(code)) => return Ok(code),
                Some(Frame::Request(_) | Frame::Input(_)) | None => return Err(self.broken_off()),
            };
            match written {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(BROKEN_PIPE),
                Err(error) => return Err(file_failure("write", "the output".as_ref(), &error)),
            }
        }
    }

    /// Opens the tunnel, runs the command, and returns its exit code.
    async fn run(&self, ticket: &RootTicket, request: ExecRequest) -> Result<u8, Failure> {
        let Self { client, name, epoch } = self;
        let exec = ExecInInstance {
            name: (*name).to_owned(),
            epoch: *epoch,
            ticket: ticket.secret().to_owned(),
        };
        // The HTTP connection is upgraded to a plain byte stream, which is the tunnel.
        let stream = client.upgrade(&exec, "tcp", None).await?;
        let (reader, mut writer) = tokio::io::split(stream);
        Frame::Request(request).write(&mut writer).await.map_err(|_| self.broken_off())?;
        let input_wanted = Notify::new();
        tokio::select! {
            code = self.receive(reader, &input_wanted) => code,
            failure = send_input(writer, &input_wanted) => Err(failure),
        }
    }
}

/// Runs `app exec`. Unless it fails, it does not return, but exits with the remote command's code.
pub fn run(args: &Args) -> Result<(), Failure> {
    let name = &args.name;
    let cluster = local_node::open_as_root(&args.target, name)?;
    // This is only a check. It fails for an application that was not added with `litefs-py app add`.
    cluster.approved_definition_id()?;
    let code = block_on(async {
        let client = args.target.client().await?;
        // With `--if-active`, the command does nothing on a machine that does not run the application at present.
        let Some(status) = args.if_active.status(&client, name).await? else { return Ok(0) };
        let epoch = await_instance(&client, status).await?;
        let ticket = cluster.issue_ticket()?;
        let request = ExecRequest { command: args.command.clone(), service: args.service.clone() };
        Session { client: &client, name, epoch }.run(&ticket, request).await
    })?;
    std::process::exit(code.into())
}
