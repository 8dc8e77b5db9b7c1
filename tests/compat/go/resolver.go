package main

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/resolver"
	"google.golang.org/protobuf/types/known/emptypb"

	"mokv/compat/api"
)

// scheme is both the URL scheme of the custom resolver and the name of its load balancer.
const scheme = "mokv"

// leaderAttribute is the key of the address attribute that marks the leader.
const leaderAttribute = "is_leader"

const (
	resolveTimeout = time.Second
	// refreshPause is the interval between leader lookups. Polling is needed because the leader can change without any
	// connection being lost.
	refreshPause = 500 * time.Millisecond
	// retryPause is the delay before the next lookup when no leader was found.
	retryPause = 100 * time.Millisecond
)

func init() {
	resolver.Register(resolverBuilder{})
}

type resolverBuilder struct{}

func (resolverBuilder) Scheme() string {
	return scheme
}

// Build creates a resolver for mokv://HOST:PORT. The resolver fetches the member list from the node at that address.
func (resolverBuilder) Build(
	target resolver.Target, client resolver.ClientConn, options resolver.BuildOptions,
) (resolver.Resolver, error) {
	conn, err := grpc.NewClient(target.URL.Host, grpc.WithTransportCredentials(options.DialCreds))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	r := &nodeResolver{client: client, conn: conn, again: make(chan struct{}, 1), cancel: cancel}
	go r.run(ctx)
	return r, nil
}

type nodeResolver struct {
	client resolver.ClientConn
	conn   *grpc.ClientConn
	again  chan struct{}
	cancel context.CancelFunc
}

// ResolveNow triggers an immediate lookup. gRPC calls it whenever a connection is lost.
func (r *nodeResolver) ResolveNow(resolver.ResolveNowOptions) {
	select {
	case r.again <- struct{}{}:
	default:
	}
}

func (r *nodeResolver) Close() {
	r.cancel()
	r.conn.Close()
}

func (r *nodeResolver) run(ctx context.Context) {
	for {
		hasLeader, err := r.resolve(ctx)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			r.client.ReportError(err)
		}
		pause := retryPause
		if hasLeader {
			pause = refreshPause
		}
		select {
		case <-r.again:
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}

func (r *nodeResolver) resolve(ctx context.Context) (hasLeader bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	answer, err := api.NewKVClient(r.conn).GetServers(ctx, &emptypb.Empty{})
	if err != nil {
		return false, fmt.Errorf("GetServers: %w", err)
	}
	var addresses []resolver.Address
	for _, server := range answer.Servers {
		hasLeader = hasLeader || server.IsLeader
		addresses = append(addresses, resolver.Address{
			Addr:       server.RpcAddr,
			Attributes: attributes.New(leaderAttribute, server.IsLeader),
		})
	}
	config := r.client.ParseServiceConfig(fmt.Sprintf(`{"loadBalancingConfig": [{%q: {}}]}`, scheme))
	return hasLeader, r.client.UpdateState(resolver.State{Addresses: addresses, ServiceConfig: config})
}
