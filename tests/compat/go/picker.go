package main

import (
	"math/rand/v2"

	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"

	"mokv/compat/api"
)

func init() {
	balancer.Register(base.NewBalancerBuilder(scheme, pickerBuilder{}, base.Config{}))
}

type pickerBuilder struct{}

// Build creates a picker. gRPC calls it after every resolver update and whenever the set of ready connections
// changes.
func (pickerBuilder) Build(info base.PickerBuildInfo) balancer.Picker {
	var p picker
	for conn, ready := range info.ReadySCs {
		p.all = append(p.all, conn)
		if ready.Address.Attributes.Value(leaderAttribute) == true {
			p.leader = conn
		} else {
			p.others = append(p.others, conn)
		}
	}
	return p
}

// picker routes writes to the leader and reads to followers. If no such node is available, it picks any node.
type picker struct {
	leader balancer.SubConn
	others []balancer.SubConn
	all    []balancer.SubConn
}

func (p picker) Pick(info balancer.PickInfo) (balancer.PickResult, error) {
	isWrite := info.FullMethodName == api.KV_Set_FullMethodName || info.FullMethodName == api.KV_Delete_FullMethodName
	switch {
	case len(p.all) == 0:
		// Make gRPC wait and retry the pick once a connection is ready.
		return balancer.PickResult{}, balancer.ErrNoSubConnAvailable
	case isWrite && p.leader != nil:
		return balancer.PickResult{SubConn: p.leader}, nil
	case !isWrite && len(p.others) > 0:
		return balancer.PickResult{SubConn: p.others[rand.IntN(len(p.others))]}, nil
	default:
		return balancer.PickResult{SubConn: p.all[rand.IntN(len(p.all))]}, nil
	}
}
