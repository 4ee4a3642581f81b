package main

import (
	"basalt/tests/interop/client-go/internal/check"

	pdhttp "github.com/tikv/pd/client/http"
)

// rules looks at the one that makes three replicas of everything, then at others.
func (c *cluster) rules() {
	bundles, err := c.GetAllPlacementRuleBundles(c.ctx)
	check.Must(err, "bundles of rules")
	bundle, err := c.GetPlacementRuleBundleByGroup(c.ctx, "pd")
	check.Must(err, "a bundle")
	rules, err := c.GetPlacementRulesByGroup(c.ctx, "pd")
	check.Must(err, "rules")
	rule, err := c.GetPlacementRule(c.ctx, "pd", "default")
	check.Must(err, "a rule")
	groups, err := c.GetAllPlacementRuleGroups(c.ctx)
	check.Must(err, "groups of rules")
	group, err := c.GetPlacementRuleGroupByID(c.ctx, "pd")
	check.Must(err, "a group")
	is(
		same("the numbers of bundles, rules and groups", []int{len(bundles), len(rules), len(groups)}, []int{1, 1, 1}),
		same("the groups", []string{bundles[0].ID, bundle.ID, groups[0].ID, group.ID}, []string{"pd", "pd", "pd", "pd"}),
		same("the number of the bundle's rules", len(bundle.Rules), 1),
	)
	for _, found := range []*pdhttp.Rule{rule, rules[0], bundle.Rules[0], bundles[0].Rules[0]} {
		is(
			same("the rule", []string{found.GroupID, found.ID}, []string{"pd", "default"}),
			same("its role", found.Role, pdhttp.Voter),
			same("its count", found.Count, 3),
			same("its range", string(found.StartKey)+string(found.EndKey), ""),
		)
	}
	_, err = c.GetPlacementRule(c.ctx, "pd", "no-such-rule")
	refused(err, "a rule that there is not")
	c.newRules()
	c.regionLabels()
}

// newRules sets a rule that changes nothing: each store has a peer already.
func (c *cluster) newRules() {
	rule := &pdhttp.Rule{
		GroupID: "pdhttp", ID: "learner", StartKey: key(0), EndKey: key(1), Role: pdhttp.Learner, Count: 1,
		LabelConstraints: []pdhttp.LabelConstraint{{Key: "disk", Op: pdhttp.NotIn, Values: []string{"slow"}}},
	}
	group := &pdhttp.RuleGroup{ID: "pdhttp", Index: 7}
	check.Must(c.SetPlacementRuleGroup(c.ctx, group), "a group of rules")
	check.Must(c.SetPlacementRule(c.ctx, rule), "a rule")
	found, err := c.GetPlacementRule(c.ctx, "pdhttp", "learner")
	check.Must(err, "the new rule")
	is(
		same("its role", found.Role, pdhttp.Learner),
		same("its start", string(found.StartKey), string(key(0))),
		same("its stores", found.LabelConstraints, rule.LabelConstraints),
	)
	asked, err := c.GetPlacementRuleGroupByID(c.ctx, "pdhttp")
	check.Must(err, "the new group")
	is(same("its place", asked.Index, 7))
	remove := []*pdhttp.RuleOp{{Rule: rule, Action: pdhttp.RuleOpDel}}
	check.Must(c.SetPlacementRuleInBatch(c.ctx, remove), "a batch of rules")
	bundle := []*pdhttp.GroupBundle{{ID: "pdhttp", Index: 7, Rules: []*pdhttp.Rule{rule}}}
	check.Must(c.SetPlacementRuleBundles(c.ctx, bundle, true), "a bundle of rules")
	check.Must(c.DeletePlacementRule(c.ctx, "pdhttp", "learner"), "a rule less")
	check.Must(c.DeletePlacementRuleGroupByID(c.ctx, "pdhttp"), "a group less")
	left, err := c.GetPlacementRulesByGroup(c.ctx, "pdhttp")
	check.Must(err, "the rules of a group that is gone")
	is(same("their number", len(left), 0))
}

func (c *cluster) regionLabels() {
	before, err := c.GetAllRegionLabelRules(c.ctx)
	check.Must(err, "labels of regions")
	rule := &pdhttp.LabelRule{
		ID: "pdhttp", Labels: []pdhttp.RegionLabel{{Key: "kind", Value: "test"}}, RuleType: "key-range",
		Data: []any{map[string]any{"start_key": "61", "end_key": "62"}},
	}
	check.Must(c.SetRegionLabelRule(c.ctx, rule), "a label of regions")
	found, err := c.GetRegionLabelRulesByIDs(c.ctx, []string{"pdhttp"})
	check.Must(err, "the new label")
	is(same("the number of new labels", len(found), 1), same("the label", found[0].Labels, rule.Labels))
	check.Must(c.PatchRegionLabelRules(c.ctx, &pdhttp.LabelRulePatch{DeleteRules: []string{"pdhttp"}}), "a label less")
	after, err := c.GetAllRegionLabelRules(c.ctx)
	check.Must(err, "labels of regions")
	is(same("the number of labels", len(after), len(before)))
}
