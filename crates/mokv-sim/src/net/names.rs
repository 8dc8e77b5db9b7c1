//! The simulated name server. Host `N` advertises the name `host-N`, and is joined as `seed-N`.

use std::io;
use std::time::Duration;

use mokv_base::environment::runtime::Tasks;
use mokv_net::Resolver;
use tokio::time::sleep;

use super::{Net, gossip_addr};

/// How the name server answers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Names {
    /// How long a lookup takes.
    pub delay: Duration,
    /// Whether every lookup fails.
    pub fails: bool,
    /// The name `host-N` leads to host `N + shift`, which may not exist.
    pub shift: usize,
}

impl Net {
    /// Sets how the name server answers, until the network is healed.
    pub fn set_names(&self, names: Names) {
        self.trace.note(format_args!("the name server has changed: {names:?}"));
        self.state().names = names;
    }

    /// Returns the resolver of a node whose tasks are `tasks`.
    pub fn resolver(&self, tasks: Tasks) -> Resolver {
        let net = self.clone();
        Resolver::new(move |host, reply| {
            let Names { delay, fails, shift } = net.state().names;
            let (kind, number) = host.split_once('-').unwrap_or_default();
            let number = number.parse::<usize>().ok().filter(|_| !fails);
            let host = number.map(|number| if kind == "seed" { number } else { number + shift });
            let found = host.map(|host| vec![gossip_addr(host)]).ok_or_else(|| io::Error::other("no answer"));
            if delay.is_zero() {
                return reply.send(found);
            }
            tasks.spawn(async move {
                sleep(delay).await;
                reply.send(found);
            });
        })
    }
}
