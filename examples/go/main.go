// Holds a lock and watches a prefix on a mökv cluster, and carries on when a node dies or freezes.
//
// usage: go run . HOST:PORT,HOST:PORT,... LOCK-KEY PREFIX
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"example/api"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
)

const (
	callTimeout      = 2 * time.Second
	leaseTTL         = 15 * time.Second
	renewalInterval  = 2 * time.Second
	progressInterval = time.Second
	silenceTimeout   = 3 * progressInterval
)

// cluster has one connection for each node. Calls go to the same node until one fails.
type cluster struct {
	nodes   []api.KVClient
	current atomic.Int64
}

func connect(endpoints []string) (*cluster, error) {
	// Keepalive closes the connection to a frozen node. grpc-go pings at most every 10 s, so the calls below have
	// shorter timeouts of their own.
	pings := grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: callTimeout})
	c := &cluster{}
	for _, endpoint := range endpoints {
		conn, err := grpc.NewClient(endpoint, pings, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return nil, err
		}
		c.nodes = append(c.nodes, api.NewKVClient(conn))
	}
	return c, nil
}

// retry tries call on one node after another. A failed call may have taken effect, so it must be safe to repeat.
func (c *cluster) retry(ctx context.Context, call func(api.KVClient) error) error {
	for ctx.Err() == nil {
		index := c.current.Load()
		err := call(c.nodes[index])
		if code := status.Code(err); code != codes.Unavailable && code != codes.DeadlineExceeded && err != io.EOF {
			return err
		}
		c.current.CompareAndSwap(index, (index+1)%int64(len(c.nodes)))
		time.Sleep(100 * time.Millisecond)
	}
	return errors.New("no node responded in time")
}

// request retries a short call until the given time. Each attempt has its own deadline.
func request[T any](c *cluster, until time.Time, call func(context.Context, api.KVClient) (T, error)) (response T, err error) {
	ctx, cancel := context.WithDeadline(context.Background(), until)
	defer cancel()
	err = c.retry(ctx, func(kv api.KVClient) error {
		attempt, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		response, err = call(attempt, kv)
		return err
	})
	return response, err
}

// holdLock waits for the lock and holds it. It returns an error if the lease cannot be renewed.
func holdLock(c *cluster, key string) error {
	until := time.Now().Add(time.Minute)
	lease, err := request(c, until, func(ctx context.Context, kv api.KVClient) (*api.GrantLeaseResponse, error) {
		return kv.GrantLease(ctx, &api.GrantLeaseRequest{TtlMs: uint64(leaseTTL.Milliseconds())})
	})
	if err != nil {
		return err
	}
	renew := func(ctx context.Context, kv api.KVClient) (*api.KeepLeaseAliveResponse, error) {
		stream, err := kv.KeepLeaseAlive(ctx)
		if err != nil {
			return nil, err
		}
		// If the stream has failed, Recv returns the reason.
		_ = stream.Send(&api.KeepLeaseAliveRequest{LeaseId: lease.LeaseId})
		return stream.Recv()
	}
	acquire := func(ctx context.Context, kv api.KVClient) (*api.SetResponse, error) {
		absent := &api.Condition{Is: &api.Condition_Absent{Absent: true}}
		return kv.Set(ctx, &api.SetRequest{Key: key, LeaseId: lease.LeaseId, Condition: absent, ReturnPrevious: true})
	}
	for locked := false; ; time.Sleep(renewalInterval) {
		sent := time.Now()
		renewal, err := request(c, until, renew)
		if err != nil {
			return err
		}
		if renewal.TtlMs == 0 {
			return errors.New("the lease has ended")
		}
		// Give up with a third of the TTL left, so that the work stops before another process can get the lock.
		until = sent.Add(leaseTTL * 2 / 3)
		if !locked {
			result, err := request(c, until, acquire)
			if err != nil {
				return err
			}
			// An earlier attempt may have created the key, even though its response was lost.
			if locked = result.Ok || result.Previous.GetLeaseId() == lease.LeaseId; locked {
				fmt.Println("locked with fencing token", result.CreateRevision)
			}
		}
	}
}

// watch reports the pairs under the prefix, and then each change once and in order.
func watch(c *cluster, prefix string) error {
	var nextRevision uint64 // 0 starts with a listing.
	follow := func(kv api.KVClient) error {
		// A healthy node reports its progress even if nothing changes, so cancel a stream that stays silent.
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		silence := time.AfterFunc(silenceTimeout, cancel)
		defer silence.Stop()

		stream, err := kv.Watch(ctx, &api.WatchRequest{
			Prefix:             prefix,
			StartRevision:      nextRevision,
			ListFirst:          nextRevision == 0,
			ProgressIntervalMs: uint64(progressInterval.Milliseconds()),
		})
		var pairs []*api.GetResponse
		var events []*api.WatchEvent
		for err == nil {
			var response *api.WatchResponse
			silence.Reset(silenceTimeout)
			if response, err = stream.Recv(); err != nil {
				break
			}
			silence.Stop()
			// Collect all parts of a listing or revision, because a resumed watch would repeat the first parts.
			pairs, events = append(pairs, response.Pairs...), append(events, response.Events...)
			if response.More {
				continue
			}
			if nextRevision == 0 {
				reportListing(pairs)
			}
			reportChanges(events)
			pairs, events = nil, nil
			nextRevision = max(nextRevision, response.Revision+1)
		}
		if ctx.Err() != nil {
			return status.Error(codes.Unavailable, "the node is silent")
		}
		return err
	}
	for {
		if err := c.retry(context.Background(), follow); status.Code(err) != codes.OutOfRange {
			return err
		}
		nextRevision = 0 // The missed changes were compacted, so list again.
	}
}

// reportListing prints the keys. A cache would replace its contents here.
func reportListing(pairs []*api.GetResponse) {
	words := []string{"listed"}
	for _, pair := range pairs {
		words = append(words, pair.Key)
	}
	fmt.Println(strings.Join(words, " "))
}

func reportChanges(events []*api.WatchEvent) {
	for _, event := range events {
		kind := "put"
		if event.Kind == api.WatchEvent_KIND_DELETE {
			kind = "delete"
		}
		fmt.Println(kind, event.Pair.Key, "at revision", event.Pair.ModRevision)
	}
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 4 {
		log.Fatal("usage: go run . HOST:PORT,HOST:PORT,... LOCK-KEY PREFIX")
	}
	c, err := connect(strings.Split(os.Args[1], ","))
	if err != nil {
		log.Fatal(err)
	}
	go func() { log.Fatal("cannot watch: ", watch(c, os.Args[3])) }()
	log.Fatal("cannot hold the lock: ", holdLock(c, os.Args[2]))
}
