//! The Tokio runtime for openraft, with randomness from [`Env`], and with longer timeouts.
//!
//! In tests, election timeouts must depend only on the seed. openraft requests random numbers
//! without passing a context, so the environment is kept in a Tokio task-local variable.

use crate::env::Env;
use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft::impls::TokioRuntime;
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

/// The shortest timeout of a Raft request. It equals the duration of Raft's leader lease (the
/// longest election timeout) on a fast network.
///
/// openraft cancels a heartbeat after one heartbeat interval, and has no setting for that. Between
/// coordinators that are short of CPU, every heartbeat would then be cancelled, and no leader could
/// commit. A longer timeout costs nothing: the next heartbeat would use the same TCP connection,
/// and so could not arrive any sooner.
pub(super) const REQUEST_TIMEOUT_MIN: Duration = Duration::from_millis(400);

tokio::task_local! {
    /// The environment of the member that owns the current Tokio task.
    static ENV: Arc<dyn Env>;
}

/// Runs `future` so that it, and all Tokio tasks that it spawns through openraft, draw their random
/// numbers from `env`.
pub(super) async fn with_env<F: Future>(env: Arc<dyn Env>, future: F) -> F::Output {
    ENV.scope(env, future).await
}

/// openraft's Tokio runtime, except for its source of random numbers and its shortest timeout.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

/// A random number generator that draws from the environment of the current Tokio task.
pub(crate) struct EnvRng(Option<Arc<dyn Env>>);

impl EnvRng {
    fn next_random(&self) -> u64 {
        match &self.0 {
            Some(env) => env.random(),
            // The generator was created outside of a member's Tokio tasks. openraft currently draws
            // no random numbers there, so tests stay deterministic.
            None => rand::random(),
        }
    }
}

impl rand::TryRng for EnvRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.next_random() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.next_random())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.next_random().to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = EnvRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        match ENV.try_with(Arc::clone) {
            Ok(env) => TokioRuntime::spawn(ENV.scope(env, future)),
            Err(_) => TokioRuntime::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F>(duration: Duration, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + OptionalSend,
    {
        TokioRuntime::timeout(duration.max(REQUEST_TIMEOUT_MIN), future)
    }

    fn timeout_at<R, F>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + OptionalSend,
    {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> EnvRng {
        EnvRng(ENV.try_with(Arc::clone).ok())
    }

    fn new(threads: usize) -> Self {
        Runtime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = Result<T, std::io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        TokioRuntime::spawn_blocking(work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{MemoryDisk, TestEnv};
    use rand::RngExt;

    /// Draws election timeouts as openraft would: directly, in a spawned Tokio task, and in a
    /// nested one.
    async fn draw_timeouts(seed: u64) -> Vec<u64> {
        let env: Arc<dyn Env> = Arc::new(TestEnv::new(MemoryDisk::default(), seed, 0));
        let draw = || Runtime::thread_rng().random_range(150..400);
        with_env(env, async move {
            let direct_draw = draw();
            let outer_task = Runtime::spawn(async move {
                let inner_task = Runtime::spawn(async move { draw() });
                (draw(), inner_task.await.unwrap())
            });
            let (outer_draw, inner_draw) = outer_task.await.unwrap();
            vec![direct_draw, outer_draw, inner_draw, draw(), draw(), draw()]
        })
        .await
    }

    #[tokio::test]
    async fn random_numbers_depend_only_on_the_seed_in_all_tokio_tasks() {
        assert_eq!(draw_timeouts(1).await, draw_timeouts(1).await);
        assert_ne!(draw_timeouts(1).await, draw_timeouts(2).await);
    }

    #[test]
    fn random_bytes_depend_only_on_the_seed() {
        use rand::TryRng;
        let seeded_env =
            || Some(Arc::new(TestEnv::new(MemoryDisk::default(), 3, 0)) as Arc<dyn Env>);
        let mut short_buffer = [0; 11];
        let mut long_buffer = [0; 16];
        EnvRng(seeded_env()).try_fill_bytes(&mut short_buffer).unwrap();
        EnvRng(seeded_env()).try_fill_bytes(&mut long_buffer).unwrap();
        assert_eq!(short_buffer, long_buffer[..11]);
        assert_ne!(short_buffer, [0; 11]);
    }
}
