"""Shared namespaces, host names, name resolution and sysctls."""

from ..draft import Dice, Pod

HOST_NAME = ['echo "hostname $(hostname)"', "variables HOSTNAME=", "show /etc/hostname", "hosts"]
SYSCTLS = {
    "net.ipv4.ip_local_port_range": ["20000 30000", "20000\t30000"],
    "net.ipv4.ip_unprivileged_port_start": ["80", "1024"],
    "net.ipv4.ping_group_range": ["0 1000", "1 0"],
    "net/ipv4/tcp_syncookies": ["0", "1"],
    "net.ipv4.tcp_keepalive_time": ["60"],
    "kernel.shm_rmid_forced": ["0", "1"],
}


def shared_namespaces(dice: Dice, pod: Pod) -> None:
    pod.spec |= dice.maybe(0.4, hostNetwork=[True], hostIPC=[True])
    pod.spec |= dice.pick({}, {"shareProcessNamespace": True}, {"shareProcessNamespace": False}, {"hostPID": True})
    pod.observations += ['echo "is first process $(($$ == 1))"', *HOST_NAME, "resolver"]


def host_names(dice: Dice, pod: Pod) -> None:
    aliases = [
        {"ip": "192.0.2.7", "hostnames": ["a.example", "b"]},
        {"ip": "192.0.2.7", "hostnames": ["b"]},
        {"ip": "127.0.0.1", "hostnames": ["localhost", "web"]},
        {"ip": "2001:db8::1", "hostnames": ["six"]},
        {"ip": "192.0.2.8"},
    ]
    pod.spec |= dice.maybe(
        0.5,
        hostname=["db-0", "0", "h" * 20],
        subdomain=["db"],
        setHostnameAsFQDN=[True, False],
        hostAliases=[dice.some(aliases, 3)],
    )
    pod.observations += HOST_NAME


def resolver(dice: Dice, pod: Pod) -> None:
    options = [
        {"name": "ndots", "value": "2"},
        {"name": "ndots", "value": "1"},
        {"name": "timeout"},
        {"name": "edns0", "value": ""},
        {"name": "attempts", "value": "3"},
    ]
    config = dice.maybe(
        0.5,
        nameservers=[["192.0.2.54"], ["192.0.2.1", "192.0.2.1"], ["192.0.2.54", "192.0.2.55", "2001:db8::53"]],
        searches=[["corp.example"], ["extra.example.", "cluster.local"], ["."], [f"d{n}.example" for n in range(30)]],
        options=[dice.some(options, 3)],
    )

    policy = dice.pick("ClusterFirst", "ClusterFirstWithHostNet", "Default", "None")
    if policy == "None":
        config.setdefault("nameservers", ["192.0.2.54"])
    pod.spec |= {"dnsPolicy": policy, "dnsConfig": config}
    pod.observations.append("resolver")


def sysctls(dice: Dice, pod: Pod) -> None:
    if pod.spec.get("hostNetwork") or pod.spec.get("hostIPC"):
        return

    names = dice.some(list(SYSCTLS), 3)
    pod.security["sysctls"] = [{"name": name, "value": dice.choice(SYSCTLS[name])} for name in names]
    shown = dict.fromkeys([*names, "net.ipv4.ip_unprivileged_port_start", "net.ipv4.ping_group_range"])
    pod.observations += [f'echo "{name} $(cat /proc/sys/{name.replace(".", "/")})"' for name in shown]
