//! Prints the plan of an `app` subcommand, and asks the user whether it may be carried out.

use std::io::{BufRead, IsTerminal};

use crate::output::print;
use crate::{Exit, Failure};
use litefs_py_applications::Error;
use litefs_py_base::text::printable;
use litefs_py_guard::{GuardError, Options};

/// Asks a question, and returns the answer in lower case. A read error or the end of the input gives an empty answer.
fn answer_to(question: &str) -> Result<String, Failure> {
    print(question)?;
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    print(if answer.ends_with('\n') { "" } else { "\n" })?;
    Ok(answer.trim().to_lowercase())
}

/// Asks a yes-or-no question whose default is no.
pub fn ask(question: &str) -> Result<bool, Failure> {
    Ok(["y", "yes"].contains(&answer_to(&format!("{question} [y/N] "))?.as_str()))
}

/// Handles a plan that has failed because the application can write to paths that the options do not cover. Asks for
/// each path whether to replicate it, and adds the answers to `given`. Returns `error` itself if it is about something
/// else, if nobody can be asked (`is_agreed` is `--yes`), or if an answer is not understood.
pub fn ask_about_paths(error: Error, given: &mut Options, is_agreed: bool) -> Result<(), Failure> {
    let Error::Guard(GuardError::Undecided { writer, paths }) = &error else {
        return Err(error.into());
    };
    if is_agreed || !std::io::stdin().is_terminal() {
        return Err(error.into());
    }
    for path in paths {
        let name = path.to_string_lossy();
        let question = format!(
            "{writer} can write to {}. Replicate it, or leave it on each machine? [r/l] ",
            printable(&name)
        );
        match answer_to(&question)?.as_str() {
            "r" | "replicate" => given.replicate.push(path.clone()),
            "l" | "leave" | "local" => given.local.push(path.clone()),
            _ => return Err(error.into()),
        }
    }
    Ok(())
}

/// Prints the plan, and fails unless the user agrees. With `is_agreed`, which is `--yes`, it does not ask.
pub fn confirm(plan: &str, is_agreed: bool) -> Result<(), Failure> {
    if is_agreed { print(plan) } else { ask_to_confirm(plan) }
}

pub fn ask_to_confirm(plan: &str) -> Result<(), Failure> {
    print(plan)?;
    if ask("Continue?")? {
        return Ok(());
    }
    Err(Failure::new(Exit::Usage, "nothing was changed; answer yes, or give --yes"))
}
