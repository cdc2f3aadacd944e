%% The Erlang side of the row `ask`. The server prints an empty line when it has started. The client answers `release`,
%% and `ask CALLERS ASKS global` or `pg`, as member.rs does. Both exit when their stdin closes.
-module(bench_members).
-export([main/1, init/1, handle_call/3, handle_cast/2]).

-define(PAYLOAD_BYTES, 64).
%% How often the client checks, 10 ms apart, whether it knows the server's group.
-define(GROUP_POLLS, 1000).
%% On a busy machine, the first attempt can fail.
-define(CONNECT_ATTEMPTS, 10).

main([Role]) ->
    logger:set_primary_config(level, none),
    spawn(fun() ->
        try
            {ok, _} = pg:start_link(),
            start(Role),
            loop()
        catch _:Reason:Where ->
            io:format("error ~0p at ~0p~n", [Reason, Where]),
            halt(1)
        end
    end).

start(server) ->
    {ok, Pid} = gen_server:start_link({global, echo}, ?MODULE, [], []),
    ok = pg:join(echo, Pid),
    io:format("~n");
start(client) ->
    connect(?CONNECT_ATTEMPTS),
    ok = global:sync(),
    await_group(?GROUP_POLLS).

connect(Attempts) when Attempts > 0 ->
    case net_kernel:connect_node('server@127.0.0.1') of
        true -> ok;
        false -> timer:sleep(500), connect(Attempts - 1)
    end.

await_group(Polls) when Polls > 0 ->
    case pg:get_members(echo) =/= [] andalso is_pid(global:whereis_name(echo)) of
        true -> ok;
        false -> timer:sleep(10), await_group(Polls - 1)
    end.

loop() ->
    case io:get_line("") of
        Line when is_list(Line) -> execute(string:lexemes(Line, " \n")), loop();
        _ -> halt(0)
    end.

execute(["release"]) ->
    io:format("~s~n", [erlang:system_info(otp_release)]);
execute(["ask", Callers, Asks, Way]) ->
    Caller = fun() -> exit({done, ask(list_to_atom(Way), list_to_integer(Asks))}) end,
    Begun = erlang:monotonic_time(nanosecond),
    Monitors = [spawn_monitor(Caller) || _ <- lists:seq(1, list_to_integer(Callers))],
    Results = [receive {'DOWN', Ref, _, _, Exit} -> {done, Own} = Exit, Own end || {_, Ref} <- Monitors],
    Wall = erlang:monotonic_time(nanosecond) - Begun,
    Latencies = lists:sort(lists:append(Results)),
    N = length(Latencies),
    [P50, P99] = [lists:nth(1 + trunc(N * Q), Latencies) || Q <- [0.5, 0.99]],
    io:format("~b ~b ~f~n", [P50, P99, N * 1.0e9 / Wall]).

ask(Way, N) -> ask(Way, binary:copy(<<"x">>, ?PAYLOAD_BYTES), N, []).

ask(_, _, 0, Latencies) -> Latencies;
ask(Way, Payload, N, Latencies) ->
    Begun = erlang:monotonic_time(nanosecond),
    Reply = gen_server:call(target(Way), {echo, Payload}),
    ask(Way, Reply, N - 1, [erlang:monotonic_time(nanosecond) - Begun | Latencies]).

target(global) -> {global, echo};
target(pg) -> hd(pg:get_members(echo)).

init([]) -> {ok, none}.
handle_call({echo, Payload}, _, State) -> {reply, Payload, State}.
handle_cast(_, State) -> {noreply, State}.
