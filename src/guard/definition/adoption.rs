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
use crate::settings::{Settings, Workload};
use crate::tool;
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
    pub capture: Option<Capture>,
    was_running: bool,
}

impl Adoption {
    /// Changes nothing. A place that is already on the mount is not copied, which `is_new` forbids.
    pub async fn plan(
        settings: Settings,
        is_new: bool,
        copies_images: bool,
    ) -> Result<Self, GuardError> {
        let (payload, data) = (Payload::resolve(&settings).await?, settings.data());
        let (mut places, is_repeated) = (Vec::new(), data.join(MARKER).exists());
        for place in &payload.places {
            let is_there = !is_repeated && data.join(&place.directory).exists();
            if is_there && is_new {
                return Err(GuardError::Input(format!(
                    "{} already has data of this application; remove it, or choose another --data",
                    data.display()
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
                project.check_as_started().await?;
            }
            was_running = project.runs_unguarded().await?;
            capture =
                Some(Capture::plan(&project.docker, plan, &settings.choices, copies_images).await?);
        } else if payload.units().is_some() {
            was_running = is_new && matches!(payload.condition(true, true).await, Condition::Up);
        } else if let Some(to) = first_in_use(&settings.to).await.filter(|_| is_new) {
            return Err(GuardError::TargetInUse(to));
        }
        let adoption = Self { settings, payload, places, capture, was_running };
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

    /// Writes the definition to the mount, and returns its id. That has no effect until it is approved.
    pub fn store(&self, store: &Store, mut definition: Definition) -> Result<String, GuardError> {
        let text = |path: &PathBuf| path.display().to_string();
        definition.options.insert("data".to_owned(), vec![text(&self.settings.data())]);
        if let Some(capture) = &self.capture {
            capture.store(store, &Installation::new(&self.settings.name), &mut definition)?;
        } else if !self.places.is_empty() {
            let originals = self.places.iter().filter_map(|(place, _)| place.original.as_ref());
            definition.options.insert("replicate".to_owned(), originals.map(text).collect());
        }
        store.write(&definition)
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
            fs::write(data.join(MARKER), "").map_err(failed("write to", &data))?;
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

    pub fn is_command(&self) -> bool {
        matches!(self.settings.workload, Workload::Command(_))
    }
}
