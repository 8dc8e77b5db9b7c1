//! [`PerRuntime`] stores a separate value for each tokio runtime.
//!
//! Connections and background tasks only make progress while the runtime that created them is running. A client that is
//! used from several runtimes therefore needs separate connections in each.

use std::borrow::Cow;
use std::future::pending;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tokio::runtime::{Handle, Id};
use tokio::task::AbortHandle;

/// Holds one lazily created value per tokio runtime.
#[derive(Debug)]
pub(crate) struct PerRuntime<T> {
    /// The value for the first runtime. Most programs have only one runtime, so this is a lock-free fast path.
    first: OnceLock<Entry<T>>,
    others: Mutex<Vec<Entry<T>>>,
}

#[derive(Debug)]
struct Entry<T> {
    runtime: Id,
    /// An idle task used to detect that the runtime has shut down. The runtime ID alone isn't enough, because tokio may
    /// reuse it.
    anchor: AbortHandle,
    value: Arc<T>,
}

impl<T> Entry<T> {
    fn new(runtime: &Handle, value: T) -> Self {
        let anchor = runtime.spawn(pending::<()>()).abort_handle();
        Self { runtime: runtime.id(), anchor, value: Arc::new(value) }
    }

    fn is_of(&self, runtime: &Handle) -> bool {
        self.runtime == runtime.id() && !self.anchor.is_finished()
    }
}

impl<T> Drop for Entry<T> {
    fn drop(&mut self) {
        self.anchor.abort();
    }
}

impl<T> PerRuntime<T> {
    pub(crate) fn new() -> Self {
        Self { first: OnceLock::new(), others: Mutex::default() }
    }

    /// Returns the value for the current runtime, calling `make` to create it on first use.
    pub(crate) fn get(&self, make: impl Fn() -> T) -> Cow<'_, Arc<T>> {
        let runtime = Handle::current();
        let first = self.first.get_or_init(|| Entry::new(&runtime, make()));
        if first.is_of(&runtime) {
            return Cow::Borrowed(&first.value);
        }
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = others.iter().find(|entry| entry.is_of(&runtime)) {
            return Cow::Owned(entry.value.clone());
        }
        others.retain(|entry| !entry.anchor.is_finished());
        let entry = Entry::new(&runtime, make());
        let value = entry.value.clone();
        others.push(entry);
        Cow::Owned(value)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::runtime::{Builder, Runtime};

    use super::*;

    fn runtime() -> Runtime {
        Builder::new_current_thread().build().expect("a runtime")
    }

    #[test]
    fn each_runtime_has_one_value_until_it_ends() {
        let (values, made) = (PerRuntime::new(), AtomicU32::new(0));
        let get = |runtime: &Runtime| runtime.block_on(async { **values.get(|| made.fetch_add(1, Ordering::Relaxed)) });
        let (first, second) = (runtime(), runtime());
        assert_eq!([get(&first), get(&second), get(&first), get(&second)], [0, 1, 0, 1]);
        drop((first, second));
        for value in 2..10 {
            let short = runtime();
            assert_eq!([get(&short), get(&short)], [value, value]);
        }
        assert_eq!(values.others.lock().expect("no panic").len(), 1, "values of ended runtimes are dropped");
    }
}
