"""Which text fields of responses a viewer may read.

Payloads, arguments, results, checkpoints, keys, agents' error texts and the paths of webhook URLs are secret. Names,
labels, owners, and the reasons that users give for their changes are public within a tenant.

Every string, bytes or map field that a viewer can receive must be listed here; a test checks that. A field that is not
listed is treated as secret. The values of a ``FieldChange`` are shown if the job's field that changed is public.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import Enum, auto

from google.protobuf.descriptor import Descriptor, FieldDescriptor


class Visibility(Enum):
    OMITTED = auto()  # viewers get an empty field
    SECRET = auto()  # viewers see only that the field is set
    WEBHOOK = auto()  # viewers see the host of a URL, or the name of a job
    KEY = auto()  # it can be a trigger's group, or the key of a record or a step, for which viewers see a digest
    SENTENCE = auto()  # the services compose it, and mark its secrets with ``secret_text.secret``
    STORED_REASON = auto()  # the state machine composes it, and may append an agent's text
    PUBLIC = auto()


# Each line has the name of a message, followed by names of its fields.
_TABLE: Mapping[Visibility, str] = {
    Visibility.OMITTED: """
        JobGroup example_detail brief_error
        JobSummary payload_excerpt
        Occurrence payload_excerpt
        Problem work error
        Record payload_excerpt
        Story short_traceback
    """,
    Visibility.SECRET: """
        ActionDecision key
        Approval payload_text arguments
        Call detail error arguments traceback
        Change arguments
        DoubtfulSuccess detail
        FieldChange before after
        JobGroup example_error
        JobSpec payload
        Limit held_reason
        ListedEffect detail
        Occurrence error result
        OperatorHold reason
        Period detail
        Placement key_definition inside arguments inputs
        ProgressEntry detail error
        Record fingerprint result error detail
        ResolveOccurrenceRequest result error
        ResolveRecordRequest result error
        Run payload checkpoint
        SickReplica error
        Stall detail
        Term error
    """,
    Visibility.WEBHOOK: """
        ApprovalPolicy notify
        BudgetSpec notify
        Hooks on_failure on_missed on_recovery
        JobSpec on_failure on_missed on_recovery
    """,
    Visibility.KEY: """
        ActionDecision effect
        Call key
        Change objects
        Event subject
        Occurrence group
        Placement stands_for
        ProgressEntry name key
        Record key first_key
        ResolveRecordRequest key
        RetryOccurrenceRequest drop_from_step
        Run group
    """,
    Visibility.SENTENCE: """
        ExplainOccurrenceResponse explanation brief_explanation
        GetStatusResponse warnings
        JobGroup sentence headline
        JobSummary explanation postponed_by
        Period text brief_text
        Problem sentence
        ProblemFact text
        Story explanation brief_explanation
        Verdict warnings
    """,
    Visibility.STORED_REASON: """
        Event cause reason
        Occurrence reason
        OccurrenceStep cause reason
        Switch reason
    """,
    Visibility.PUBLIC: """
        Action name label text brief_text warnings subject command
        ActionDecision actor reason
        AgentInfo agent version host labels
        Approval approval_id tenant job explanation owner runbook_url description warnings function
        Attention text names
        BackfillJobRequest tenant name actor reason request_id
        Budget tenant name source raised_by raised_reason warnings
        BudgetRevision actor reason
        BudgetRun tenant job run_id
        BudgetSpec zone parent owner runbook_url
        BudgetSpender tenant job
        Call name
        Canary label value
        Change identity address call tenant actor reason refusal detail
        CheckAccessResponse reason identity of_tenant
        CheckLeaseResponse holder_session_id killed_by
        ClusterNote text
        CostCause code text
        Dashboard url problem
        DoubtfulSuccess tenant job text name
        DoubtfulSuccesses text
        DoubtKind function
        DueTime utc local clock_change
        EffectList text advice
        Election explanation cause brief_cause
        ElectionFamily prefix
        ElectionSpec owner runbook_url
        Replica session_id agent host
        SickReplica tenant explanation brief_explanation handler job
        Stall lease job
        Event tenant session_id actor identity run_id
        FeatureLevel release actor reason
        Fence lease_name
        FieldChange field
        GetOverviewResponse next_page_token
        GetStatusResponse cluster_id node_id leader_id not_ready_reason version tzdata_version cluster_tzdata_version
        GetStatusResponse schedule_held_reason way_back open_access cluster_identity
        Job tenant name schedule_text changed_by changed_identity switch_id warnings source caveat
        JobCost budgets
        JobGroup group_id names job_prefix budget
        JobRevision actor identity reason
        JobSpec owner runbook_url description labels expected_by limits budget
        JobSummary tenant name owner runbook_url otherwise schedule_text switch_id caveat
        Lease tenant name switch_id switch_mode
        LeaseHolder session_id metadata agent host killed_by
        LeaseWaiter session_id agent host
        Limit tenant name held_by held_identity actor reason source trusted_tenants
        LimitUse limit tenant turned_away
        ListApprovalsResponse next_page_token
        ListBudgetsResponse next_page_token
        ListChangesResponse next_page_token
        ListedEffect name note
        ListJobsResponse next_page_token
        ListLeasesResponse next_page_token
        ListOccurrencesResponse next_page_token
        ListRecordsResponse next_page_token
        ListRunsResponse next_page_token
        ListSessionsResponse next_page_token
        ListSwitchesResponse next_page_token
        ListTenantsResponse default_shares
        ListUnsettledRunsResponse next_page_token
        LostAgent tenant agent host node_id
        Member node_id address own_address
        NodeSummary node_id release unreachable_reason not_ready_reason warnings
        Occurrence tenant job run_id session_id idempotency_key approval_id why_no_retry lost_steps
        Occurrence no_retry_cause
        OccurrenceStep what run_id session_id agent host actor identity
        OperatorHold identity actor
        PeerStatus node_id address problem
        Period run_id replica process
        PreviewJobResponse schedule_text tzdata_version options_text warnings
        Problem kind tenant name group_id job other_jobs state owner runbook_url advice guide
        ProblemFact label
        Question heading text notes brief_notes remark
        Record tenant owner_session_id job name
        RememberedKey tenant job reason outcome
        Requester identity unverified_actor reason
        ResolveOccurrenceRequest tenant job actor reason request_id
        ResolveRecordRequest tenant actor reason request_id
        RetryOccurrenceRequest tenant job actor reason request_id
        Run run_id tenant job session_id idempotency_key traceparent interrupt_cause interrupt_reason agent host
        Run due_local zone parent_traceparent limits
        Schedule cron zone exclude
        SelectorTerm key values
        Session session_id tenant node_id
        Story settle_command status advice brief_advice afterwards
        Switch switch_id tenant job actor end_cause end_actor end_reason identity end_identity
        Team tenant
        Tenant tenant actor reason
        TenantOverrun tenant
        UnconfirmedRun tenant job run_id
        UnsettledRun tenant job run_id budgets
        Use kind
        VoterVersion node_id release
    """,
}


def _parse_table() -> dict[str, Visibility]:
    classified = {}
    for visibility, lines in _TABLE.items():
        for line in lines.strip().splitlines():
            message, *fields = line.split()
            for field in fields:
                classified[f"tenure.v1.{message}.{field}"] = visibility
    return classified


CLASSIFIED: Mapping[str, Visibility] = _parse_table()


def visibility_of(field: FieldDescriptor) -> Visibility:
    """Return a field's visibility. The standard gRPC services, such as health checks, have no secrets."""
    is_ours = field.full_name.startswith("tenure.")
    return CLASSIFIED.get(field.full_name, Visibility.SECRET if is_ours else Visibility.PUBLIC)


def text_fields(kind: Descriptor) -> Iterator[FieldDescriptor]:
    """Yield the string, bytes and map fields of a message type and of the types that it contains."""
    for field in kind.fields:
        if field.message_type == kind:  # a type that contains itself adds no fields
            continue
        if field.message_type is None:
            if field.type in (field.TYPE_STRING, field.TYPE_BYTES):
                yield field
        elif field.message_type.GetOptions().map_entry:
            yield field
        else:
            yield from text_fields(field.message_type)
