//! Requests about layers and volumes, and the results of the jobs that work on them.

use super::*;

impl Server {
    pub(super) fn unpack_layer(&mut self, asker: Asker, layer: UnpackLayer, blob: Option<OwnedFd>) -> Later {
        if let Some(record) = self.layers.verified(&layer.diff_id) {
            return Ok(Some(Reply::Layer(record.clone())));
        }
        if self.layers.contains(&layer.diff_id) {
            return self.ask_job(Subject::Layer(layer.diff_id), Job::Verify, None, Some(asker));
        }
        let blob = blob.ok_or_else(|| Refusal::invalid("no blob came with the request"))?;
        let facts = rustix::fs::fstat(&blob).map_err(|_| Refusal::invalid("the blob cannot be examined"))?;
        let is_file = FileType::from_raw_mode(facts.st_mode) == FileType::RegularFile;
        if !is_file || u64::try_from(facts.st_size) != Ok(layer.size) {
            return Err(Refusal::invalid("the blob is not a file of the size named"));
        }
        let subject = Subject::Layer(layer.diff_id.clone());
        self.ask_job(subject, Job::Unpack(layer), Some(blob), Some(asker))
    }

    pub(super) fn ask_job(
        &mut self,
        subject: Subject,
        job: Job,
        blob: Option<OwnedFd>,
        asker: Option<Asker>,
    ) -> Later {
        self.jobs.ask(Work {
            subject,
            job,
            blob,
            askers: asker.into_iter().collect(),
        })?;
        Ok(None)
    }

    pub(super) fn remove_layer(&mut self, asker: Asker, diff_id: DiffId) -> Later {
        let mut tasks = self.tasks.values().map(|task| &task.record.layers);
        let mut waiting = self.waiting.iter().map(|start| &start.spec.layers);
        if tasks.any(|layers| layers.contains(&diff_id)) || waiting.any(|layers| layers.contains(&diff_id)) {
            return Err(Refusal::busy("a task uses this layer"));
        }
        if !self.layers.contains(&diff_id) {
            return Ok(Some(Reply::Done));
        }
        self.layers.forget(&diff_id);
        self.ask_job(Subject::Layer(diff_id), Job::Remove, None, Some(asker))
    }

    pub(super) fn remove_volume(&mut self, asker: Asker, id: &VolumeId) -> Later {
        let uses = |task: &Task| task.lives() && task.record.volumes.iter().any(|it| it == id.as_str());
        if self.tasks.values().any(uses) {
            return Err(Refusal::busy("a task uses this volume"));
        }
        self.discard_volume(id.as_str(), Some(asker))
    }

    /// Removes a volume, if it is there.
    pub(crate) fn discard_volume(&mut self, name: &str, asker: Option<Asker>) -> Later {
        if !self.volumes.path(name).exists() {
            return Ok(Some(Reply::Done));
        }
        self.ask_job(Subject::Volume(name.to_owned()), Job::Remove, None, asker)
    }

    /// A volume for somebody who uses it; see [`crate::volumes::Volumes::make`].
    pub(super) fn make_volume(&self, name: &str, bytes: u64) -> io::Result<Option<OwnedFd>> {
        match self.jobs.are_on(&Subject::Volume(name.to_owned())) {
            true => Err(io::Error::other("one of its volumes is being removed")),
            false => self.volumes.make(name, bytes),
        }
    }

    /// Takes up the jobs that ended, and begins those that wait.
    pub(super) fn do_jobs(&mut self) {
        while let Some((work, outcome)) = self.jobs.next_ended() {
            self.conclude(work, outcome);
        }
        // Put back at the end: what cannot begin holds up no other job.
        let mut postponed = Vec::new();
        while let Some(mut work) = self.jobs.next_due() {
            let folder = match &work.subject {
                Subject::Volume(name) => Ok(self.volumes.path(name)),
                Subject::Layer(diff_id) => {
                    // Two asked for one layer in two forms, the second after the first had done it.
                    if let Some(record) = self.layers.verified(diff_id) {
                        let reply = Ok(Reply::Layer(record.clone()));
                        self.answer_all(work.askers, &reply);
                        continue;
                    }
                    self.layers.prepare(diff_id, &work.job)
                }
            };
            let blob = work.blob.take();
            let started = folder.and_then(|folder| {
                let folder = OwnedFd::from(File::open(folder)?);
                let beside = [&folder, &self.roles.unpacker_filters].into_iter().chain(&blob);
                self.roles.order("bulkhead-unpacker", None, &work.job, beside)
            });
            match started.step_as(RefusalCode::Internal, "start the unpacker") {
                Ok(process) => self.jobs.begun(work, process),
                // Nobody would ask again for a task's own volume to go.
                Err(error) if matches!(work.subject, Subject::Volume(_)) => {
                    tracing::warn!(%error, "could not begin to remove a volume; trying again");
                    postponed.push(work);
                }
                Err(refusal) => self.conclude(work, Err(refusal)),
            }
        }
        self.jobs.postpone(postponed);
    }

    fn conclude(&mut self, mut work: Work, outcome: Outcome) {
        let result = match &work.subject {
            Subject::Layer(diff_id) => self.layers.conclude(diff_id, &work.job, outcome),
            Subject::Volume(name) => outcome.and_then(|_| {
                let removed = self.volumes.remove_emptied(name).map(|()| Reply::Done);
                removed.step_as(RefusalCode::Busy, "remove the volume")
            }),
        };
        if let Err(refusal) = &result {
            tracing::warn!(on = ?work.subject, reason = ?refusal.to_string(), "a job failed");
            if let (Subject::Layer(diff_id), Job::Verify) = (&work.subject, &work.job) {
                // Starts that wait for it wait in vain.
                let waits = |start: &mut WaitingStart| start.spec.layers.contains(diff_id);
                let starts = self.waiting.extract_if(.., waits);
                work.askers.extend(starts.map(|start| start.asker));
            }
        }
        self.answer_all(work.askers, &result);
    }

    fn answer_all(&mut self, askers: Vec<Asker>, result: &Result<Reply, Refusal>) {
        for asker in askers {
            self.answer(asker, result.clone(), Vec::new());
        }
    }
}
