//! Runs `train.py` of the current directory, prints its logs, and downloads its output.

use yard_sdk::{Cluster, Error, JobSource};

fn main() -> Result<(), Error> {
    yard_sdk::block_on(async {
        let cluster = Cluster::connect().await?;
        let source = JobSource::command("python3 train.py").code(".").output("model");
        let job = cluster.submit(&source.set("resources.memory", "256MiB")).await?;
        let mut logs = job.logs();
        while let Some(chunk) = logs.next().await? {
            print!("{}", String::from_utf8_lossy(&chunk.data));
        }
        job.wait_for_success().await?;
        job.download("model", "model").await?;
        Ok(())
    })
}
