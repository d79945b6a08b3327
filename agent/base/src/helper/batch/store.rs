//! The files of a batch scoring job, below its output directory:
//!
//! ```text
//! .yard-JOB/LIST/items      an item per line
//! .yard-JOB/LIST/index      the number of items, then the offset of each batch in that file
//! .yard-JOB/LIST/K/BATCH    the results of a batch; K is BATCH / 1000
//! .yard-JOB/LIST/merging    marks results.jsonl as this job's
//! results.jsonl, failed.jsonl
//! ```
//!
//! **Invariant:** the merge checks each batch, and scores it again if it is missing or incomplete.
//! So the result depends neither on locks nor on what a lost node had uploaded.

use super::scorer::Outcome;
use super::{cannot, error, items, json, log};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const ITEMS_MAX: u32 = 10_000_000;
/// Each batch is a file, and an entry in the cluster's log.
const BATCHES_MAX: u32 = 1_000_000;
const BATCH_BYTES_MAX: u64 = 256 << 20;
/// Items that are tried before a program counts as broken.
const SAMPLES: u32 = 8;
/// How long a file of another node may take to appear. NFS caches directories for up to a minute.
const VISIBILITY: Duration = Duration::from_secs(90);
const FAILED: &str = "{\"error\":";

pub(super) struct Store {
    results: PathBuf,
    /// The job's hidden directory.
    root: PathBuf,
    /// The directory of its list of items.
    list: PathBuf,
    size: u32,
    /// The deadline for files from other nodes to appear.
    pub(super) deadline: Instant,
}

impl Store {
    pub(super) fn new(output: &Path, job: u64, list: &str, size: u32) -> Store {
        let root = output.join(format!(".yard-{job}"));
        let results = output.join("results.jsonl");
        Store { results, list: root.join(list), root, size, deadline: Instant::now() + VISIBILITY }
    }

    /// Lists the items, and returns their number.
    pub(super) fn list(&self, source: &str) -> io::Result<u32> {
        self.check_no_results()?;
        // A job of another cluster may have had the same job and list ids.
        let _ = fs::remove_dir_all(&self.list);
        let mut offsets = vec![0];
        let mut end = 0;
        let mut count = 0;
        self.write(&self.list.join("items"), |file| {
            items::read(source, &self.results.with_file_name(""), &mut |item| {
                offsets.extend((count % self.size == 0).then_some(end));
                (end, count) = (end + item.len() as u64 + 1, count + 1);
                if count > ITEMS_MAX {
                    Err(error(format!("{source} has over {ITEMS_MAX} items; use several jobs")))
                } else if count.div_ceil(self.size) > BATCHES_MAX {
                    Err(error(format!("{source} has over {BATCHES_MAX} batches; raise batch.size")))
                } else if end - offsets[offsets.len() - 1] > BATCH_BYTES_MAX {
                    Err(error("a batch exceeds 256 MiB; lower batch.size"))
                } else {
                    writeln!(file, "{item}")
                }
            })
        })?;
        if count == 0 {
            let fix =
                if source.contains('{') { "patterns cannot have braces" } else { "check the path" };
            return Err(error(format!("batch.items, {source}, has no items; {fix}")));
        }
        offsets[0] = count.into();
        self.write(&self.list.join("index"), |file| {
            offsets.iter().try_for_each(|offset| file.write_all(&offset.to_le_bytes()))
        })?;
        Ok(count)
    }

    /// The items of a batch.
    pub(super) fn items(&self, batch: u32) -> io::Result<Vec<String>> {
        let mut file = self.open("items")?;
        let len = self.len(batch, self.count()?);
        file.seek(SeekFrom::Start(self.index(batch + 1)?))?;
        let items: Vec<_> = BufReader::new(file).lines().take(len).collect::<io::Result<_>>()?;
        let truncated = || error(format!("the list in {} is truncated", self.list.display()));
        Some(items).filter(|items| items.len() == len).ok_or_else(truncated)
    }

    /// Sample items from across the whole list.
    pub(super) fn samples(&self) -> io::Result<Vec<String>> {
        let count = self.count()?;
        let positions = (0..count).rev().step_by(count.div_ceil(SAMPLES) as usize);
        positions
            .map(|position| {
                Ok(self.items(position / self.size)?.swap_remove((position % self.size) as usize))
            })
            .collect()
    }

    /// Stores the outcomes of a batch. Returns the number of failed items.
    pub(super) fn save(&self, batch: u32, outcomes: &[Outcome]) -> io::Result<u32> {
        self.write(&self.batch_path(batch), |file| {
            outcomes.iter().try_for_each(|Outcome { item, result }| match result {
                Ok(result) => writeln!(file, "{{\"item\":{item},\"result\":{result}}}"),
                Err(reason) => writeln!(file, "{FAILED}{reason},\"item\":{item}}}"),
            })
        })?;
        Ok(outcomes.iter().filter(|outcome| outcome.result.is_err()).count() as u32)
    }

    /// Writes the final files, and deletes the others. Returns the number of failed items.
    pub(super) fn merge(&self, score: &mut dyn FnMut(u32) -> io::Result<u32>) -> io::Result<u32> {
        let marker = self.list.join("merging");
        let index = self.list.join("index");
        // An earlier attempt may have been lost after its merge.
        let is_merged = self.results.exists() && (marker.exists() || !index.exists());
        if !is_merged {
            let count = self.count()?;
            self.write(&self.results, |file| {
                for batch in 0..count.div_ceil(self.size) {
                    file.write_all(&self.read_batch_results(batch, count, score)?)?;
                }
                self.check_no_results()?;
                fs::write(&marker, "")
            })?;
        }
        let mut failed = 0;
        self.write(&self.results.with_file_name("failed.jsonl"), |file| {
            for line in BufReader::new(File::open(&self.results)?).lines() {
                let line = line?;
                if let Some([_, item]) =
                    line.starts_with(FAILED).then(|| json::parts(&line)).flatten().as_deref()
                {
                    writeln!(file, "{}", item.value)?;
                    failed += 1;
                }
            }
            Ok(())
        })?;
        // Some FUSE file systems cannot flush a directory.
        let _ =
            File::open(self.results.with_file_name("")).and_then(|directory| directory.sync_all());
        let _ = fs::remove_file(index);
        let _ = fs::remove_dir_all(&self.root).map_err(cannot("delete", &self.root)).map_err(log);
        Ok(failed)
    }

    fn read_batch_results(
        &self,
        batch: u32,
        count: u32,
        score: &mut dyn FnMut(u32) -> io::Result<u32>,
    ) -> io::Result<Vec<u8>> {
        let path = self.batch_path(batch);
        let is_complete = |bytes: &Vec<u8>| {
            bytes.iter().filter(|byte| **byte == b'\n').count() == self.len(batch, count)
                && !bytes.contains(&0)
        };
        if let Some(bytes) = self.retry_until_visible(|| fs::read(&path)).ok().filter(is_complete) {
            return Ok(bytes);
        }
        log(format_args!("scoring batch {batch} again: its results are missing or incomplete"));
        score(batch)?;
        fs::read(&path).map_err(cannot("read", &path))
    }

    fn check_no_results(&self) -> io::Result<()> {
        let fix = "move it away, or choose another batch.output";
        if self.results.exists() {
            return Err(error(format!("{} already exists; {fix}", self.results.display())));
        }
        Ok(())
    }

    fn batch_path(&self, batch: u32) -> PathBuf {
        self.list.join(format!("{}/{batch}", batch / 1_000))
    }

    /// The number of items in a batch, if the list has `count` items.
    fn len(&self, batch: u32, count: u32) -> usize {
        self.size.min(count.saturating_sub(batch * self.size)) as usize
    }

    fn count(&self) -> io::Result<u32> {
        self.index(0).map(|count| count as u32)
    }

    fn index(&self, position: u32) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.open("index")?.read_exact_at(&mut bytes, u64::from(position) * 8)?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn open(&self, name: &str) -> io::Result<File> {
        let path = self.list.join(name);
        if !path.exists() && self.results.exists() {
            return Err(error(format!(
                "{} is complete, and this job's list of items is gone; if the cluster was restored \
                 from a backup, the job had already finished, and these are its results",
                self.results.display()
            )));
        }
        let fix = "batch.output must be on a volume or share that all nodes mount";
        let opened = self.retry_until_visible(|| File::open(&path)).map_err(cannot("read", &path));
        opened.map_err(|cause| error(format!("{cause}; {fix}")))
    }

    /// Retries while a file does not exist.
    fn retry_until_visible<T>(&self, read: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match read() {
                Err(cause)
                    if cause.kind() == io::ErrorKind::NotFound
                        && Instant::now() < self.deadline =>
                {
                    std::thread::sleep(Duration::from_millis(200));
                }
                outcome => return outcome,
            }
        }
    }

    /// Writes a file under a unique name and renames it, since a replaced attempt may write it too.
    fn write(
        &self,
        path: &Path,
        fill: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
    ) -> io::Result<()> {
        let temporary = self.root.join(format!("{:x}.tmp", RandomState::new().hash_one(path)));
        let write = || {
            fs::create_dir_all(&self.root)?;
            fs::create_dir_all(path.with_file_name(""))?;
            let mut file = BufWriter::with_capacity(1 << 16, File::create(&temporary)?);
            fill(&mut file)?;
            file.into_inner()?.sync_all()?;
            fs::rename(&temporary, path)
        };
        write().map_err(|cause| {
            let _ = fs::remove_file(&temporary);
            if cause.raw_os_error().is_some() { cannot("write", path)(cause) } else { cause }
        })
    }
}
