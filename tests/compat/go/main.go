// Tests a cluster with a custom gRPC resolver and picker, as used by clients of the original project. The test sends
// 1,000 requests through each node and kills the leader halfway through. Only requests in flight at that moment may
// fail.
//
// usage: client NODES.json COMMAND...     "COMMAND kill NAME" must kill a node, and "COMMAND revive" must restart it.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/exec"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"mokv/compat/api"
)

const (
	callers       = 5
	rounds        = 50
	callsPerRound = 4
	calls         = callers * rounds * callsPerRound

	settleTimeout = 30 * time.Second
	settlePause   = 100 * time.Millisecond
	// noticeTime is the time that clients get to detect a killed node. Requests that start within this window may fail.
	noticeTime = 100 * time.Millisecond
)

func main() {
	log.SetFlags(0)
	if len(os.Args) < 3 {
		log.Fatal("usage: client NODES.json COMMAND...")
	}
	text, err := os.ReadFile(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	var cluster struct {
		Nodes []struct {
			Address string `json:"rpc_addr"`
		}
	}
	if err := json.Unmarshal(text, &cluster); err != nil {
		log.Fatal(err)
	}
	var addresses []string
	for _, node := range cluster.Nodes {
		addresses = append(addresses, node.Address)
	}
	control := func(arguments ...string) {
		command := append(slices.Clone(os.Args[2:]), arguments...)
		if output, err := exec.Command(command[0], command[1:]...).CombinedOutput(); err != nil {
			log.Fatalf("%v: %v: %s", command, err, output)
		}
	}

	remaining := slices.Clone(addresses)
	for len(remaining) > 0 {
		leader := settle(addresses)
		// Pick an untested follower as the target. If only the leader is untested, repeat the test with a follower, which
		// kills the leader and turns it into a follower.
		candidates := slices.Concat(remaining, addresses)
		target := candidates[slices.IndexFunc(candidates, func(address string) bool { return address != leader.RpcAddr })]
		callThrough(target, func() { control("kill", leader.Id) })
		control("revive")
		remaining = slices.DeleteFunc(remaining, func(address string) bool { return address == target })
	}
}

// callThrough runs the workload against target and calls killLeader halfway through.
func callThrough(target string, killLeader func()) {
	conn, err := grpc.NewClient(scheme+"://"+target, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	// Buffer all results, so that no caller blocks while the leader is being killed.
	done := make(chan call, calls)
	for number := range callers {
		c := caller{kv: api.NewKVClient(conn), done: done}
		go func() {
			for round := range rounds {
				c.playRound(fmt.Sprintf("%s/%d/%d", target, number, round))
			}
		}()
	}

	failed := 0
	var slowest time.Duration
	for range calls / 2 {
		if call := <-done; call.err != nil {
			log.Fatalf("mokv://%s: %s failed with all nodes up: %v", target, call.method, call.err)
		}
	}
	killed := time.Now()
	killLeader()
	noticed := time.Now().Add(noticeTime)
	for range calls / 2 {
		call := <-done
		slowest = max(slowest, call.ended.Sub(call.began))
		if call.err == nil {
			continue
		}
		if call.ended.Before(killed) || call.began.After(noticed) {
			log.Fatalf("mokv://%s: %s failed %v after the leader was killed, and was not in flight then: %v",
				target, call.method, call.began.Sub(killed), call.err)
		}
		failed++
	}
	fmt.Printf("Go, mokv://%s: %d calls, %d in flight failed when the leader was killed, slowest %v\n",
		target, calls, failed, slowest.Round(time.Millisecond))
}

// settle waits until all nodes are serving and agree on the leader, and returns the leader.
func settle(addresses []string) *api.Server {
	ctx, cancel := context.WithTimeout(context.Background(), settleTimeout)
	defer cancel()
	for {
		leader, err := findLeader(ctx, addresses)
		if err == nil {
			return leader
		}
		select {
		case <-time.After(settlePause):
		case <-ctx.Done():
			log.Fatalf("the nodes do not agree on a leader within %v: %v", settleTimeout, err)
		}
	}
}

func findLeader(ctx context.Context, addresses []string) (*api.Server, error) {
	var leader *api.Server
	for _, address := range addresses {
		conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		kv := api.NewKVClient(conn)
		if _, err := kv.Get(ctx, &api.GetRequest{Key: "settled"}); err != nil && status.Code(err) != codes.NotFound {
			return nil, fmt.Errorf("%s: %w", address, err)
		}
		answer, err := kv.GetServers(ctx, &emptypb.Empty{})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", address, err)
		}
		named := slices.IndexFunc(answer.Servers, (*api.Server).GetIsLeader)
		if named < 0 {
			return nil, fmt.Errorf("%s names no leader", address)
		}
		if leader != nil && leader.Id != answer.Servers[named].Id {
			return nil, fmt.Errorf("%s names %s, another one %s", address, answer.Servers[named].Id, leader.Id)
		}
		leader = answer.Servers[named]
	}
	return leader, nil
}
