//! The replies and tasks that code under a database's mutex puts off until the mutex is released.

use std::sync::Arc;

use tokio::runtime::Handle as Runtime;

use super::withheld::{OperationReply, Withheld};
use crate::file_api::{Errno, Reply};
use litefs_py_base::panics;

/// [`Database::with_state`](super::Database::with_state) creates one, turns its two flags into tasks, and runs it.
#[derive(Default)]
pub struct Deferred {
    answers: Vec<Box<dyn FnOnce() + Send>>,
    tasks: Vec<Box<dyn FnOnce() + Send>>,
    /// The queue of other nodes' transactions has to be applied.
    pub apply: bool,
    /// A checkpoint is due.
    pub checkpoint: bool,
}

impl Deferred {
    /// Queues the answer to a request of the kernel.
    pub fn answer<T: Send + 'static>(&mut self, reply: Reply<T>, result: Result<T, Errno>) {
        self.answers.push(Box::new(move || reply(result)));
    }

    /// Queues the answer to a file operation, which may be a write or a call without a result.
    pub fn answer_operation(&mut self, reply: OperationReply, result: Result<(), Errno>) {
        match reply {
            OperationReply::Done(reply) => self.answer(reply, result),
            OperationReply::Written(reply, len) => self.answer(reply, result.map(|()| len)),
        }
    }

    /// Queues an error for a COMMIT, which makes SQLite roll back. `withheld` is the COMMIT's last file operation,
    /// which the daemon has not performed.
    pub fn fail_withheld(&mut self, withheld: Withheld, errno: Errno) {
        match withheld {
            Withheld::WalWrite { reply, .. } => self.answer(reply, Err(errno)),
            Withheld::Journal { reply, .. } => self.answer_operation(reply, Err(errno)),
        }
    }

    /// Queues `work`, which will run on a thread that may block.
    pub fn task<D: Send + Sync + 'static>(
        &mut self,
        database: &Arc<D>,
        work: impl FnOnce(&Arc<D>) + Send + 'static,
    ) {
        let database = Arc::clone(database);
        self.tasks.push(Box::new(move || work(&database)));
    }

    /// Gives the answers, and then starts the tasks. Call it after the mutex is released.
    pub fn run(self, runtime: &Runtime) {
        for answer in self.answers {
            answer();
        }
        for task in self.tasks {
            runtime.spawn_blocking(panics::watch(task));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TIMEOUT, reply};

    #[test]
    fn nothing_happens_before_the_run_and_answers_come_before_tasks() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (written, told) = reply();
        let (tell_task, told_by_task) = std::sync::mpsc::channel();
        let told = Arc::new(parking_lot::Mutex::new(told));
        let mut deferred = Deferred::default();
        deferred.task(&told, move |told| tell_task.send(told.lock().try_recv()).unwrap());
        deferred.answer_operation(OperationReply::Written(written, 28), Ok(()));
        assert!(told.lock().try_recv().is_err());
        deferred.run(runtime.handle());
        assert_eq!(told_by_task.recv_timeout(TIMEOUT), Ok(Ok(Ok(28))));
    }
}
