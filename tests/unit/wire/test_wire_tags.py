"""Consecutive releases share a cluster, so a message keeps its tag, and names are never sent."""

from __future__ import annotations

import typing

import msgspec

from ftray.wire.messages import ANY_MESSAGE

TAGS = """
1:PeerHello 2:PushTask 3:PushActorTask 4:TaskDone 5:TaskReturns 6:TaskFailed 7:TasksReturned 8:TaskYield 10:AddBorrowers
11:BorrowersAdded 12:RemoveBorrowers 13:ReturnsHeld 14:ResolveObjects 15:ObjectResolved 16:RecallTasks 17:CancelTask
18:PinForever 19:CancelObject 20:RegisterClient 21:LeaseDemand 22:ReturnLeases 23:WorkerBlocked 24:WorkerUnblocked
25:CreateObject 26:SealObject 27:AbortObject 28:PinObjects 29:ReleaseObjects 30:FreeObjects 31:GetDeathCause
33:ActorReady 34:KillWorker 35:Unregister 36:ClientReply 37:EnvironmentReady 38:WorkerKillAck 39:WorkerOwnsState
40:Registered 41:LeaseGranted 42:LeaseInfeasible 43:LeaseReclaim 44:ObjectCreated 45:ObjectsPinned 46:DeathCauseReply
47:LogLines 48:WorkerAssigned 49:CreateActor 50:ExitWorker 51:WorkerOwnerOnly 52:WorkerKillNotice
53:LeaseEnvironmentFailed 54:ClientQuery 55:StorePressure 56:GcsEndpoints 57:LeaseOwnerDied 58:WorkerIdle 60:GcsHello
59:LeaseHeap 260:FindNeeds 261:NeedsFound
61:GcsCommand 62:GcsRead 63:GcsWatch 64:GcsResult 65:GcsChanges 66:GcsHeartbeat 67:GcsHeads 68:GcsFollower 69:GcsPing
70:StartActor 71:StopActor 72:JobEnded 73:NodeFenced 74:PrepareBundles 75:CommitBundles 76:ReturnBundles 77:BundlesHeld
80:ToolQuery 81:ToolReply 82:StreamRead 83:PeerPing 84:PeerPong 86:CheckLiveness 87:LivenessReply 89:GcsUnwatch
90:RaftPacket 99:OpenStore 100:NodeHello 101:NodeLoad 102:CopiesFreed 103:ClientDied 104:FromRemoteClient
105:ToRemoteClient 106:LeasesEnded 107:FindObjects 108:ObjectsFound 109:NodeRemoved 110:FindCopies 111:CopiesFound
112:ObjectsLost 113:PromoteCopies 114:GetNodeLoad 115:TraceEvents 116:FileDamaged 117:TakeObjects 118:ObjectsTaken
119:ObjectsMoved 120:ObjectsMovedAck 121:CallsReturned 122:TransferOwnership 123:BecomeSuccessor 124:SuccessorReady
125:StartSuccessor 126:SuccessorStarted 127:SuccessorLocation 128:PrepareExit 129:OwnerReleased
130:PrefetchObjects 131:ObjectsPrefetched 183:HasUnreadErrors 184:ReportUnreadErrors
140:ReplicateObjects 141:DropCopies 142:SequencedMessage 143:LeaseUnreachable 150:PeerStates 151:AvoidNode
152:CheckOwners 153:GcsLoads 160:ReportMetrics 161:ReportTasks 162:ReportTimeline 163:FlushMetrics 176:RecordHistory
164:CollectGarbage 165:LibrariesImported 166:PreloadMismatch 167:PreloadVerdict 190:ReportUsage 229:PeekState
280:ExplainWaits 281:WaitsExplained 282:CheckForDeadlock 290:PauseOutput
230:ReplicaHello 231:WatchCandidates 232:ReplicaCandidates 233:ReadState 234:StateFound 235:WriteState 236:WriteAccepted
237:StatePart 238:StateAck 239:ReplicaRefusal 250:MoveResult 251:ResultMoved 252:TasksThrottled
253:ReadSlices 254:SlicesRead 255:ResultsAbandoned
265:LeaseBegins 266:FenceLease 267:LeaseFenced 268:SettleLease 269:LeaseSettled
210:KeepCopies 211:CopiesKept 212:CountNodes 213:NodesCounted 214:TaskClock 222:AttemptReport
200:RecordObjects 201:RecordsHeld 202:CopyRecords 203:KeepRecords 204:RollCall 205:RollCallAnswer 206:BorrowersKnown
207:LenderReport 208:OwnersDecided 209:RollCallProgress
"""


def test_each_message_keeps_its_tag() -> None:
    found = {f"{kind.__struct_config__.tag}:{kind.__name__}" for kind in typing.get_args(ANY_MESSAGE)}
    assert found == set(TAGS.split()), "add a new message to TAGS; never change or reuse a number"


def test_no_field_name_is_sent() -> None:
    schemas = msgspec.json.schema_components([ANY_MESSAGE])[1]
    assert len(schemas) > len(TAGS.split())  # nested structs too
    assert [name for name, schema in schemas.items() if schema["type"] != "array"] == []
