//! Resolves conflicts between two nodes with the same name. The other members vote by reporting the address they know
//! for that name.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tracing::{error, info, warn};

use super::Serf;
use super::internal_queries::CONFLICT;
use super::member::{Member, Status};
use super::output::{Namesake, Output};
use super::queries::{AskedBy, QueryOptions};
use crate::gossip::Node;
use crate::wire::Text;
use crate::wire::memberlist::Alive;
use crate::wire::serf::{self as wire, Message, Query, decode_tags};

impl Serf {
    /// Handles a conflict in which `other` uses the same name as the existing node `known`.
    pub(super) fn conflict(&mut self, now: Duration, known: &Node, other: &Alive) {
        let (here, there) = (SocketAddr::new(known.addr, known.port), SocketAddr::new(other.addr, other.port));
        if known.name != self.config.gossip.name {
            warn!(name = %known.name, %here, %there, "two nodes at different addresses use the same name");
            return;
        }
        if !self.config.yields_name {
            let tags = decode_tags(&other.meta).unwrap_or_default();
            self.outputs.push(Output::Namesake(Namesake { addr: there, tags }));
            return;
        }
        let is_voting = self.asked.values_mut().any(|asked| matches!(asked.by(), AskedBy::Conflict));
        if is_voting {
            return;
        }
        error!(name = %known.name, %here, %there, "another node uses this node's name; starting a vote to resolve the conflict");
        let name = known.name.as_bytes().to_vec().into();
        if let Err(error) = self.ask(now, CONFLICT.into(), name, QueryOptions::default(), AskedBy::Conflict) {
            error!(%error, "failed to start the vote on the node name conflict");
        }
    }

    /// Votes in a conflict between two nodes with the same name. The vote is this node's member list entry for that
    /// name. A node does not vote on its own name.
    pub(super) fn vote(&mut self, now: Duration, query: &Query) {
        let name = Text::from(query.payload.clone());
        if name == self.config.gossip.name {
            return;
        }
        let member = self.layer.members.all().get(&name).map(on_the_wire);
        self.answer_query(now, query, Message::ConflictResponse(member).encode());
    }

    /// Counts the votes on a name conflict, and stops this node unless it won a majority.
    ///
    /// Receiving no votes counts as a loss. If the two conflicting nodes are the only members, both of them stop.
    pub(super) fn count_votes(&mut self, responses: BTreeMap<Text, Bytes>) {
        let here = self.config.gossip.socket_addr();
        let votes: Vec<bool> = responses
            .values()
            .filter_map(|payload| match Message::decode(payload) {
                Ok(Message::ConflictResponse(member)) => {
                    Some(member.is_some_and(|member| SocketAddr::new(member.addr, member.port) == here))
                }
                _ => None,
            })
            .collect();
        let ours = votes.iter().filter(|vote| **vote).count();
        if ours > votes.len() / 2 {
            info!(ours, of = votes.len(), "this node won the name conflict vote and keeps its name");
        } else {
            error!(
                ours,
                of = votes.len(),
                "stopping because this node lost the name conflict vote; give each node a unique name"
            );
            self.outputs.push(Output::NameTaken);
        }
    }
}

fn on_the_wire(member: &Member) -> wire::Member {
    let versions = member.versions;
    wire::Member {
        name: member.name.clone(),
        addr: member.addr.ip(),
        port: member.addr.port(),
        tags: member.tags.clone(),
        status: match member.status {
            Status::Alive => 1,
            Status::Leaving => 2,
            Status::Left => 3,
            Status::Failed => 4,
        },
        protocol: [versions.protocol_min, versions.protocol_max, versions.protocol],
        delegate: [versions.delegate_min, versions.delegate_max, versions.delegate],
    }
}
