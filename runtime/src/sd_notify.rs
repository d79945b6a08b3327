//! Notifications to the service manager (systemd): readiness, shutdown and watchdog pings.
//!
//! The protocol is that of `sd_notify`: lines in one datagram, sent to the socket in
//! `NOTIFY_SOCKET`. Without that variable, nothing is sent. This module implements the protocol
//! instead of using a crate, because it needs a send timeout: a hung service manager must not delay
//! a daemon's exit.

use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior, interval};

/// How long sending a notification may block. A process that is shutting down must not hang on it.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of watchdog pings per watchdog timeout.
const PINGS_PER_TIMEOUT: u32 = 3;

/// A handle for notifying the service manager. It does nothing if no manager started this process.
#[derive(Debug, Default)]
pub struct ServiceManager {
    socket: Option<(UnixDatagram, SocketAddr)>,
    /// The longest time that the manager allows between watchdog pings.
    watchdog_timeout: Option<Duration>,
}

impl ServiceManager {
    /// Finds the service manager from the environment of this process.
    #[must_use]
    pub fn from_environment() -> ServiceManager {
        let get_variable = |name: &str| std::env::var_os(name);
        let manager = ServiceManager::from_variables(get_variable, std::process::id());
        manager.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot open the service manager's notification socket");
            ServiceManager::default()
        })
    }

    fn from_variables(
        get_variable: impl Fn(&str) -> Option<OsString>,
        own_pid: u32,
    ) -> io::Result<ServiceManager> {
        let socket_name = get_variable("NOTIFY_SOCKET").filter(|name| !name.is_empty());
        let Some(socket_name) = socket_name else { return Ok(ServiceManager::default()) };
        let address = parse_socket_address(&socket_name)?;
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        let numeric_variable = |name: &str| get_variable(name)?.to_str()?.parse::<u64>().ok();
        // Ignore watchdog settings that were inherited from a parent process.
        let is_our_watchdog =
            numeric_variable("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(own_pid));
        let timeout_micros =
            numeric_variable("WATCHDOG_USEC").filter(|micros| is_our_watchdog && *micros > 0);
        Ok(ServiceManager {
            socket: Some((socket, address)),
            watchdog_timeout: timeout_micros.map(Duration::from_micros),
        })
    }

    /// Reports that the service is ready, so that dependent units may start.
    pub fn notify_ready(&self) {
        self.notify("READY=1");
    }

    /// Reports that the service has begun an orderly shutdown.
    pub fn notify_stopping(&self) {
        self.notify("STOPPING=1");
    }

    /// Requests `extra_time` from now to finish the shutdown. May be called repeatedly.
    pub fn extend_timeout(&self, extra_time: Duration) {
        self.notify(&format!("EXTEND_TIMEOUT_USEC={}", extra_time.as_micros()));
    }

    /// Pings the watchdog. Call this from the Tokio task whose hang the watchdog should detect, not
    /// from a separate one that would keep running.
    pub fn ping_watchdog(&self) {
        self.notify("WATCHDOG=1");
    }

    /// Returns the timer for watchdog pings.
    #[must_use]
    pub fn watchdog_timer(&self) -> WatchdogTimer {
        WatchdogTimer(self.watchdog_timeout.map(|watchdog_timeout| {
            let mut ticks = interval(watchdog_timeout / PINGS_PER_TIMEOUT);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        }))
    }

    fn notify(&self, message: &str) {
        let Some((socket, address)) = &self.socket else { return };
        if let Err(error) = socket.send_to_addr(message.as_bytes(), address) {
            tracing::warn!(%error, message, "cannot notify the service manager");
        }
    }
}

/// Parses a socket path, or an abstract socket name, which begins with `@`.
fn parse_socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes() {
        [b'@', rest @ ..] => SocketAddr::from_abstract_name(rest),
        _ => SocketAddr::from_pathname(name),
    }
}

/// The timer for watchdog pings. It never fires if there is no watchdog.
#[derive(Debug)]
pub struct WatchdogTimer(Option<Interval>);

impl WatchdogTimer {
    /// Waits until the next ping is due.
    pub async fn tick(&mut self) {
        match &mut self.0 {
            Some(ticks) => drop(ticks.tick().await),
            None => pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_PID: u32 = 7;

    fn manager_with_variables(variables: &[(&str, &str)]) -> ServiceManager {
        let lookup = |name: &str| {
            let variable = variables.iter().find(|(key, _)| *key == name);
            variable.map(|(_, value)| OsString::from(value))
        };
        ServiceManager::from_variables(lookup, OWN_PID).unwrap()
    }

    #[test]
    fn the_manager_receives_every_notification() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let socket = UnixDatagram::bind(&path).unwrap();
        let manager = manager_with_variables(&[("NOTIFY_SOCKET", path.to_str().unwrap())]);
        manager.notify_ready();
        manager.ping_watchdog();
        manager.notify_stopping();
        manager.extend_timeout(Duration::from_secs(5));
        let receive = || {
            let mut bytes = [0; 64];
            let len = socket.recv(&mut bytes).unwrap();
            String::from_utf8_lossy(&bytes[..len]).into_owned()
        };
        assert_eq!([receive(), receive(), receive()], ["READY=1", "WATCHDOG=1", "STOPPING=1"]);
        assert_eq!(receive(), "EXTEND_TIMEOUT_USEC=5000000");
        drop(socket);
        // Notifying a manager that has exited is harmless.
        manager.notify_ready();
    }

    #[test]
    fn abstract_socket_names_are_supported() {
        let name = format!("yard-notify-test-{}", std::process::id());
        let socket =
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        manager_with_variables(&[("NOTIFY_SOCKET", &format!("@{name}"))]).notify_ready();
        let mut bytes = [0; 64];
        assert_eq!(socket.recv(&mut bytes).unwrap(), "READY=1".len());
    }

    #[tokio::test(start_paused = true)]
    async fn the_watchdog_is_pinged_three_times_per_timeout() {
        let socket_variable = ("NOTIFY_SOCKET", "/nowhere");
        let watchdog_variables =
            [socket_variable, ("WATCHDOG_USEC", "3000000"), ("WATCHDOG_PID", "7")];
        let mut timer = manager_with_variables(&watchdog_variables).watchdog_timer();
        timer.tick().await;
        let started_at = tokio::time::Instant::now();
        timer.tick().await;
        assert_eq!(started_at.elapsed(), Duration::from_secs(1));
        // No watchdog: without a timeout, with the pid of another process, and without a socket.
        for variables in [
            &[socket_variable][..],
            &[socket_variable, ("WATCHDOG_USEC", "3000000"), ("WATCHDOG_PID", "8")],
            &[("WATCHDOG_USEC", "3000000")],
        ] {
            assert_eq!(manager_with_variables(variables).watchdog_timeout, None, "{variables:?}");
        }
    }

    #[test]
    fn without_a_manager_nothing_is_sent() {
        let inactive_manager = manager_with_variables(&[]);
        assert!(inactive_manager.socket.is_none());
        inactive_manager.notify_ready();
        assert!(manager_with_variables(&[("NOTIFY_SOCKET", "")]).socket.is_none());
    }
}
