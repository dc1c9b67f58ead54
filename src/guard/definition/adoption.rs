//! Takes over an application that runs on this machine: it stops it, and copies its data to the mount.
//!
//! The original data stays as it is. A marker in the application's directory says that a copy is incomplete, so a
//! repetition copies again, and any other directory is never overwritten.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::copying::{Progress, copy_directory, size_of};
use super::{Capture, Definition, Installation, Store, failed, remove_tree};
use crate::compose::compose;
use crate::error::GuardError;
use crate::gaps::written_files;
use crate::health::{Condition, first_in_use};
use crate::payload::{Kind, Payload};
use crate::places::Place;
use crate::settings::Settings;
use crate::tool;
use litefs_py_base::durable;
use litefs_py_base::procfs::{pids, program_of};
use litefs_py_base::report::size;

const MARKER: &str = "litefs-py-app-add-is-incomplete";

/// What a place begins with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    OnTheMount,
    Empty,
    /// The original, with its size.
    Copy(u64),
}

impl Content {
    fn copied_bytes(self) -> Option<u64> {
        if let Self::Copy(bytes) = self { Some(bytes) } else { None }
    }
}

pub struct Adoption {
    settings: Settings,
    payload: Payload,
    pub places: Vec<(Place, Content)>,
    /// The places of the last definition that the new one lacks.
    pub dropped: Vec<PathBuf>,
    pub capture: Option<Capture>,
    was_running: bool,
}

impl Adoption {
    /// Changes nothing. The places of the `last` definition are on the mount already, and any other must not be.
    pub async fn plan(
        settings: Settings,
        last: Option<&Definition>,
        copies_images: bool,
    ) -> Result<Self, GuardError> {
        let (payload, data) = (Payload::resolve(&settings).await?, settings.data());
        let (known, is_new) = (last.map_or(&[][..], |last| &last.places), last.is_none());
        let begun_on = fs::read_to_string(data.join(MARKER)).ok().filter(|_| is_new);
        if begun_on.as_ref().is_some_and(|node| *node != settings.node) {
            Self::check_complete(&data)?;
        }
        let mut places = Vec::new();
        for place in &payload.places {
            let is_there = known.iter().any(|known| place.directory.starts_with(known));
            let path = data.join(&place.directory);
            if !is_there && begun_on.is_none() && path.exists() {
                return Err(GuardError::Input(format!(
                    "{} exists, and may be newer than {}; rename it if you want this machine's files",
                    path.display(),
                    place.label
                )));
            }
            let content = match place.original.as_ref().filter(|path| path.exists()) {
                _ if is_there => Content::OnTheMount,
                Some(original) => Content::Copy(size_of(original)),
                None => Content::Empty,
            };
            places.push((place.clone(), content));
        }
        let (mut capture, mut was_running) = (None, false);
        if let (Some(project), Some(plan)) = (payload.project(), &payload.plan) {
            if is_new {
                project.check_as_started(&plan.1).await?;
            }
            was_running = project.runs_unguarded().await?;
            capture =
                Some(Capture::plan(&project.docker, plan, &settings.choices, copies_images).await?);
        } else if payload.units().is_some() {
            was_running = is_new && matches!(payload.condition(true, true).await, Condition::Up);
        } else if let Some(to) = first_in_use(&settings.to).await.filter(|_| is_new) {
            return Err(GuardError::TargetInUse(to));
        }
        let is_kept =
            |known: &&PathBuf| payload.places.iter().any(|it| known.starts_with(&it.directory));
        let dropped =
            known.iter().filter(|known| !is_kept(known)).map(|it| data.join(it)).collect();
        let adoption = Self { settings, payload, places, dropped, capture, was_running };
        adoption.check_room()?;
        Ok(adoption)
    }

    pub fn bytes(&self) -> u64 {
        let images = self.capture.iter().flat_map(Capture::images).filter_map(|(_, bytes)| bytes);
        self.places.iter().filter_map(|(_, content)| content.copied_bytes()).chain(images).sum()
    }

    fn check_room(&self) -> Result<(), GuardError> {
        let mount = &self.settings.mount;
        let room = rustix::fs::statvfs(mount).map_err(|it| failed("measure", mount)(it.into()))?;
        let (free, needed) = (room.f_bavail.saturating_mul(room.f_frsize), self.bytes());
        // An interrupted copy gives its space back.
        if needed <= free || self.settings.data().join(MARKER).exists() {
            return Ok(());
        }
        Err(GuardError::Input(format!(
            "the application has {}, but the mount has room for {}; leave something out with --local",
            size(needed),
            size(free)
        )))
    }

    /// What stays on each machine by itself.
    pub fn local(&self) -> Vec<PathBuf> {
        let Some(((_, layout), capture)) = self.payload.plan.as_deref().zip(self.capture.as_ref())
        else {
            return self.settings.choices.local.clone();
        };
        layout.local.iter().filter(|path| !capture.includes(path)).cloned().collect()
    }

    pub fn notes(&self) -> &[String] {
        self.payload.plan.as_deref().map_or(&[], |(_, layout)| &layout.notes)
    }

    /// Writes the archives of a definition to the mount, and completes it.
    pub fn complete(
        &self,
        store: &Store,
        mut definition: Definition,
    ) -> Result<Definition, GuardError> {
        definition.places = self.places.iter().map(|(place, _)| place.directory.clone()).collect();
        let text = |path: &PathBuf| path.display().to_string();
        definition.options.insert("data".to_owned(), vec![text(&self.settings.data())]);
        if let Some(capture) = &self.capture {
            capture.store(store, &Installation::new(&self.settings.name), &mut definition)?;
        } else if !self.places.is_empty() {
            let originals = self.places.iter().filter_map(|(place, _)| place.original.as_ref());
            definition.options.insert("replicate".to_owned(), originals.map(text).collect());
        }
        Ok(definition)
    }

    /// `verb` is `start` or `stop`.
    fn control_original(&self, verb: &str) -> io::Result<()> {
        match (&self.payload.kind, &self.payload.plan) {
            (Kind::Units(units), _) if verb == "start" => units.start(),
            (Kind::Units(units), _) => units.systemctl(&[verb]),
            (_, Some(plan)) => tool::output(compose(&plan.0.files).arg(verb)).map(drop),
            _ => Ok(()),
        }
    }

    pub fn stop_original(&self) -> Result<(), GuardError> {
        self.control_original("stop").map_err(GuardError::system("stop the application"))
    }

    /// After a failure, starts the application as it ran before. Returns whether it did.
    pub fn resume_original(&self) -> Result<bool, GuardError> {
        if self.was_running {
            self.control_original("start")
                .map_err(GuardError::system("start the application again"))?;
        }
        Ok(self.was_running)
    }

    fn copies(&self) -> impl Iterator<Item = (&Place, &PathBuf)> {
        let copied = self.places.iter().filter(|(_, content)| content.copied_bytes().is_some());
        copied.filter_map(|(place, _)| Some((place, place.original.as_ref()?)))
    }

    /// A copy of files that are being written could be damaged.
    fn check_unwritten(&self) -> Result<(), GuardError> {
        let real: Vec<_> = self.copies().filter_map(|(_, path)| path.canonicalize().ok()).collect();
        for pid in pids().filter(|pid| *pid != std::process::id()) {
            let mut written = written_files(pid).map(|(_, path)| path);
            if let Some(path) = written.find(|path| real.iter().any(|it| path.starts_with(it))) {
                let program = program_of(pid).unwrap_or_default();
                return Err(GuardError::Input(format!(
                    "{program} (process {pid}) has {} open for writing; stop it first",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Copies the data. The application has to be stopped.
    pub fn copy(&self, is_new: bool, progress: Progress<'_>) -> Result<(), GuardError> {
        let data = self.settings.data();
        self.check_unwritten()?;
        self.payload.create_directory(&data).map_err(failed("create", &data))?;
        if is_new && !self.places.is_empty() {
            durable::write(&data.join(MARKER), self.settings.node.as_bytes())
                .map_err(failed("write to", &data))?;
        }
        for (place, original) in self.copies() {
            // An update has no marker, so a place gets its name only when it is complete.
            let (target, partial) = (data.join(&place.directory), data.join("partial-copy"));
            remove_tree(&target)?;
            remove_tree(&partial)?;
            copy_directory(original, &partial, &place.label, progress)?;
            let moved = target.parent().iter().try_for_each(fs::create_dir_all);
            moved
                .and_then(|()| fs::rename(&partial, &target))
                .map_err(failed("create", &target))?;
        }
        Ok(())
    }

    /// Fails if this directory has a copy that no approval has followed. The original may have run since.
    pub fn check_complete(data: &Path) -> Result<(), GuardError> {
        fs::read_to_string(data.join(MARKER)).map_or(Ok(()), |node| {
            Err(GuardError::Input(format!(
                "{} has an unfinished copy; repeat litefs-py app add on {}, or remove that directory",
                data.display(),
                node.escape_debug()
            )))
        })
    }

    /// Removes the marker, before the first start of the application on the mount.
    pub(crate) fn finish(data: &Path) -> io::Result<()> {
        match fs::remove_file(data.join(MARKER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether it is a command without directories of its own, so that nothing has to be stopped or copied.
    pub fn is_plain(&self) -> bool {
        self.payload.is_plain()
    }
}
