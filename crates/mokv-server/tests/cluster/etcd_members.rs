//! Tests membership management through the etcd API.

use mokv_proto::api::GetServersResponse;
use mokv_proto::cluster::ListMembersRequest;
use mokv_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::etcd::{channel, put};
use crate::harness::{Cluster, eventually, free_addr};

fn add(url: &str) -> MemberAddRequest {
    MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: false }
}

async fn members(client: &mut ClusterClient<Channel>) -> Vec<Member> {
    client.member_list(MemberListRequest { linearizable: true }).await.expect("a list").into_inner().members
}

fn assert_refused(refused: Result<tonic::Response<impl std::fmt::Debug>, Status>, code: Code, text: &str) {
    let refused = refused.expect_err("refused");
    assert_eq!((refused.code(), refused.message()), (code, format!("etcdserver: {text}").as_str()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_can_be_added_before_its_node_runs() {
    let mut cluster = Cluster::start(1).await;
    let newcomer = cluster.add_node().await;
    cluster.stop_node(newcomer).await;
    let url = format!("http://{}", cluster.nodes[newcomer].addr);
    let mut client = ClusterClient::new(channel(&cluster.nodes[0]));
    for bad in ["http://127.0.0.1", "mailto://127.0.0.1:1", "http://127.0.0.1:1/path", "localhost:1"] {
        assert_refused(client.member_add(add(bad)).await, Code::InvalidArgument, "given member URLs are invalid");
    }

    let added = client.member_add(add(&url)).await.expect("added").into_inner();
    let member = added.member.expect("a member");
    assert_eq!((member.name.as_str(), &member.peer_ur_ls[..], member.client_ur_ls.len()), ("", &[url.clone()][..], 0));
    assert_eq!(added.members.len(), 2);
    assert_refused(client.member_add(add(&url)).await, Code::FailedPrecondition, "Peer URLs already exists");
    let promoted = client.member_promote(MemberPromoteRequest { id: member.id }).await;
    let why = "can only promote a learner member which is in sync with leader";
    assert_refused(promoted, Code::FailedPrecondition, why);

    // A member that has not started must not block writes or be advertised to clients.
    KvClient::new(channel(&cluster.nodes[0])).put(put("k", "v")).await.expect("a write");
    let GetServersResponse { servers } = cluster.nodes[0].kv().get_servers(()).await.expect("servers").into_inner();
    assert_eq!(servers.len(), 1);

    cluster.start_node(newcomer).await;
    cluster.join(newcomer, false).await;
    let members = members(&mut client).await;
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["node-0", "node-1"], "the node has taken its place");
    assert!(members.iter().all(|member| !member.is_learner));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reachable_member_keeps_its_address_until_it_moves() {
    let mut cluster = Cluster::start(3).await;
    let down = cluster.follower().await;
    let mut client = ClusterClient::new(channel(&cluster.nodes[cluster.leader().await]));
    let url = format!("http://{}", free_addr());
    let id = cluster.nodes[down].status().await.expect("a status").node_id;
    let update = |id| MemberUpdateRequest { id, peer_ur_ls: vec![url.clone()] };
    let peer_urls =
        |members: Vec<Member>| members.into_iter().find(|member| member.id == id).expect("a member").peer_ur_ls;
    let updated = client.member_update(update(id)).await.expect("it will move").into_inner().members;
    assert_eq!(peer_urls(updated), std::slice::from_ref(&url));
    let address = cluster.nodes[down].addr.to_string();
    let listed = crate::harness::cluster_client(cluster.nodes[0].addr).list_members(ListMembersRequest {}).await;
    let members = listed.expect("members").into_inner().members;
    assert!(
        members.iter().any(|member| member.rpc_addr == address && url.ends_with(&member.next_rpc_addr)),
        "{members:?}"
    );
    assert_refused(client.member_update(update(1)).await, Code::NotFound, "member not found");

    cluster.stop_node(down).await;
    let moved = eventually("nobody hears of the node", || {
        let mut client = client.clone();
        let update = update(id);
        async move { client.member_update(update).await }
    });
    let members = moved.await.into_inner().members;
    assert_eq!(members.iter().find(|member| member.id == id).expect("a member").peer_ur_ls, std::slice::from_ref(&url));

    let unstarted = client.member_add(add(&format!("http://{}", free_addr()))).await.expect("added").into_inner();
    assert!(unstarted.member.as_ref().is_some_and(|member| !member.is_learner), "it gets a vote when it starts");
    let removed = client.member_remove(MemberRemoveRequest { id: unstarted.member.expect("a member").id }).await;
    assert_eq!(removed.expect("removed").into_inner().members.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_voter_of_two_members_can_be_removed() {
    let mut cluster = Cluster::start(1).await;
    let other = cluster.add_node().await;
    cluster.join(other, true).await;
    cluster.wait_until_serving().await;
    let mut client = ClusterClient::new(channel(&cluster.nodes[other]));
    let id = cluster.nodes[0].status().await.expect("a status").node_id;
    client.member_remove(MemberRemoveRequest { id }).await.expect("the learner takes its place");
    eventually("the other one serves", || cluster.nodes[other].set("k", "v")).await;

    let id = cluster.nodes[other].status().await.expect("a status").node_id;
    let refused = client.member_remove(MemberRemoveRequest { id }).await;
    let why = "re-configuration failed due to not enough started members";
    assert_refused(refused, Code::FailedPrecondition, why);
}
