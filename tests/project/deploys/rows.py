"""Versions of the shop for each row of the schema change table, identified by its first column."""

import textwrap
from dataclasses import dataclass
from typing import Final

from tests.project.deploys.page import CODE, without_imports
from tests.project.deploys.versions import SHOP, Version


@dataclass(frozen=True)
class Migrate:
    """A step that runs `casty actors migrate` for the actor type `name`."""

    name: str


type Step = Version | Migrate


@dataclass(frozen=True)
class Row:
    new: Version
    """The version that has the change, but no remedy."""
    old: Version = SHOP
    past: Version | None = None
    """A version that runs and stores data before `old` does."""
    remedy: tuple[Step, ...] = ()
    """The steps that the table's second column prescribes for deploying the change."""
    undo: tuple[Step, ...] = ()
    """The steps that the table's third column, after "Only", prescribes for rolling back."""
    orders_may_wait: bool = False
    """Whether jobs may wait for a worker of the other version. If not, an order must finish after
    each restart.
    """


# ------------------------------------------------------------------------------------------------ the edits


def method(version: Version, kind: str, code: str) -> Version:
    """Insert a method at the top of the class named `kind`, which displaces the class's docstring."""
    return version.sub(rf"(?m)^class {kind}\b.*\n", r"\g<0>" + textwrap.indent(code, "    ") + "\n")


def migrating(version: Version, kind: str, *lines: str) -> Version:
    body = "".join(f"    {line}\n" for line in (*lines, "return stored"))
    return method(version, kind, f"@staticmethod\ndef migrate(stored):\n{body}")


def renaming(version: Version, kind: str, old: str, new: str) -> Version:
    return migrating(version, kind, f"if {old!r} in stored:", f"    stored[{new!r}] = stored.pop({old!r})")


def storing_as(version: Version, kind: str, **names: str) -> Version:
    """Decorate the class `kind` with `stored_as`, which gets `names` as its arguments."""
    decorator = f"from casty import stored_as\n@stored_as(**{names!r})\n"
    return version.sub(rf"(?m)^(@.*\n)*class {kind}\b", decorator + r"\g<0>")


def converting(version: Version, kind: str, name: str, is_old: str, new: str) -> Version:
    """Add a `migrate` to the class `kind` that replaces the value of `name` with `new` if `is_old` holds.

    Both are Python expressions in which `{}` stands for the stored value.
    """
    value = f"stored[{name!r}]"
    return migrating(version, kind, f"if {is_old.format(value)}:", f"    {value} = {new.format(value)}")


def attribute(version: Version, name: str, first: str, *at_checkout: str) -> Version:
    """Add an attribute with the initial value `first` to `Order`, and lines that use it at checkout."""
    return version.after("self.credit = 0", f"self.{name} = {first}").after("ctx, self.cart =", *at_checkout)


def on_close(version: Version, *lines: str) -> Version:
    """Add lines that `Order` runs once it is delivered or canceled."""
    return version.after('self.enter("delivered")', *lines).after('self.enter("cancelled")', *lines)


def dataclass_of(header: str, *fields: str) -> str:
    return f"@dataclass(frozen=True)\nclass {header}:\n    " + "\n    ".join(fields or ["pass"])


def message(version: Version, header: str, *handling: str) -> Version:
    """Add a message class to the shop, and a `case` to `Order` that runs the lines in `handling`."""
    name = header.partition("(")[0]
    case = "\n            ".join([f"case {name}():", *(f"    {line}" for line in handling), "case Show():"])
    return (
        version.define(dataclass_of(header), before="type Outcome")
        .edit("| Show | Outcome", f"| Show | Outcome | {name}")
        .edit("case Show():", case)
    )


def trying_out(version: Version, *lines: str) -> Version:
    """Add lines for new clients to run. They can use `order`, a reference to a delivered order."""
    body = "".join(f"    {line}\n" for line in ('order = client.ref("order/0")', *lines))
    return version.define(f"async def try_out(client):\n{body}")


def keeping_name(version: Version, kind: str, name: str) -> Version:
    prepare = f"def prepare(program):\n    program.register_type({kind}, {name!r})"
    worker = "from shop import prepare", "prepare(client)"
    return (
        version.define(prepare)
        .after("def setup(system", "    prepare(system)")
        .after("def setup(client", *(f"    {line}" for line in worker))
    )


def enum_of(name: str, *members: str) -> str:
    return f"class {name}(Enum):" + "".join(f"\n    {each} = auto()" for each in members)


# --------------------------------------------------------------------------------------------- the versions

COUNTED: Final = attribute(SHOP, "pieces", "0", "self.pieces = sum(cart.items.values())")
NOTED: Final = attribute(SHOP, "note", '""', 'self.note = "thank you"')
NUMBERED: Final = attribute(SHOP, "number", "uuid4()", "pass")
AVAILABLE: Final = SHOP.edit("self.count", "self.available")
EUROS: Final = (
    SHOP.edit("self.cents = cents", "self.euros = cents / 100")
    .sub(r"self.cents ([+-])= (\w+)", r"self.euros \1= \2 / 100")
    .edit("self.cents", "round(self.euros * 100)")
)
PAID: Final = SHOP.edit("self.credit", "self.paid")

STRICT: Final = method(
    SHOP, "Stock", '@staticmethod\ndef migrate(stored):\n    return {"count": stored.get("count", 0)}'
)
"""A version in which `Stock.migrate` returns only the attributes that it knows."""

SOLD: Final = SHOP.after("self.count = count", "self.sold = Counter()").after(
    "self.count -= count", "self.sold[count] = self.sold.get(count, 0) + 1"
)
"""A version in which each stock counts its sales by size."""

HISTORY: Final = SHOP.edit('self.jobs["booking"]', 'self.history["booking"]')

WITH_MONEY: Final = SHOP.define(dataclass_of("Money", "cents: int"), before="# ---- Jobs")
MONEY: Final = (
    WITH_MONEY.edit("self.cents = cents", "self.cents = Money(cents)")
    .sub(r"self.cents ([+-])= (\w+)", r"self.cents = Money(self.cents.cents \1 \2)")
    .edit("self.cents)", "self.cents.cents)")
    .edit("reply(self.cents,", "reply(self.cents.cents,")
)

TRACKED: Final = (
    on_close(
        SHOP, 'await self.context.ref(f"customer/{self.cart.customer}").ask(Track(self.context.key, False))'
    )
    .after("ctx, self.cart =", 'await ctx.ref(f"customer/{cart.customer}").ask(Track(ctx.key, True))')
    .define(dataclass_of("Track", "order: str", "is_open: bool"), before="# ---- Jobs")
    .edit("type CustomerMessage =", "type CustomerMessage = Track |")
    .after('self.email = ""', "self.orders = Table()")
    .sub(
        r"( *)case OpenOrders",
        r"\1case Track(order, True): self.orders[order] = None\n"
        r"\1case Track(order): del self.orders[order]\n\g<0>",
    )
    .edit("[key for (key,) in unfinished.page(len(unfinished))]", "[order for order, *_ in self.orders]")
)
"""A version in which each customer lists its open orders in a `Table`."""


def keyed(key: str, definition: str) -> Version:
    """Return a version of the shop example whose table of open orders is keyed by the expression `key`.

    `definition` is top-level source code that defines the names which `key` uses.
    """
    return TRACKED.define(definition, before="# ---- Jobs").edit("self.orders[order]", f"self.orders[{key}]")


KEYED: Final = keyed("Key(order)", "class Key(NamedTuple):\n    order: str")
BY_SHOP: Final = KEYED.edit(
    "(NamedTuple):\n    order: str", '(NamedTuple):\n    order: str\n    shop: str = ""'
)
NEW_KEYS: Final = 'stored["orders"] = Table((Key(order), None) for order, *_ in stored["orders"])'
BY_CHANNEL: Final = keyed("order, Channel.web", enum_of("Channel", "web", "phone"))

RECEIPT: Final = attribute(SHOP, "receipt", "None", "self.receipt = Receipt(cart.customer)").define(
    dataclass_of("Receipt", "name: str"), before="# ---- Jobs"
)
"""A version in which each order stores a dataclass that no client sees."""
NAMES: Final = RECEIPT.edit("name: str", "name: list[str]").edit(
    "Receipt(cart.customer", "Receipt([cart.customer]"
)
RECEIPT_WITH_ID: Final = RECEIPT.after("name: str", "id: UUID = field(default_factory=uuid4)")

STATUSES: Final = "paying", "booking", "shipped", "delivered", "recalling", "refunding", "cancelled"
ENUM: Final = SHOP.sub("type Status = .*", enum_of("Status", *STATUSES)).sub(
    rf'(?<!ctx\) != )"({"|".join(STATUSES)})"', r"Status.\1"
)
"""A version in which an order's status is an enum, both in storage and in replies."""
DECLINED: Final = ENUM.after("class Status(", "    declined = auto()")
HIDING: Final = DECLINED.edit(
    "customer, self.status,", "customer, Status.cancelled if self.status is Status.declined else self.status,"
).edit("(Status.delivered, Status.cancelled)", "(Status.delivered, Status.cancelled, Status.declined)")
"""A version with a new enum member that it keeps out of replies, because old clients cannot read it."""

REMINDING: Final = on_close(
    attribute(message(SHOP, "Remind", "pass"), "reminder", "None", "pass"),
    "self.reminder and self.reminder.cancel()",
)
REMINDED: Final = REMINDING.after("ctx, self.cart =", "self.reminder = ctx.send_after(3600, Remind())")

SCREENING: Final = (
    SHOP.define(dataclass_of("Screen(Call[None])", "number: str", "cents: int"), before="type Outcome")
    .edit("Done[Charge |", "Done[Screen | Charge |")
    .after(
        "match outcome:",
        "    case Done(Screen(card, cents)):",
        '        self.enter("paying", Charge(self.context.key, card, cents))',
    )
    .edit("from shop import ", "from shop import Screen, ")
    .after("client.worker(Refund", "client.worker(Screen, screen)")
    .define('async def screen(job, ctx):\n    await post("/screenings", job, ctx)', before="def setup(client")
)
SCREENED: Final = SCREENING.edit("Charge(ctx.key, cart.card,", "Screen(cart.card,")
"""A version in which a job checks each card before it is charged."""

EXPRESS: Final = SHOP.edit(
    "address: str\n\n\n@dataclass(frozen=True)\nclass Recall",
    "address: str\n    is_express: bool = False\n\n\n@dataclass(frozen=True)\nclass Recall",
)

LABELLED: Final = (
    SHOP.edit("Ship(Call[str])", "Ship(Call[tuple[str, str]])")
    .edit('return await post("/shipments"', 'return "post", await post("/shipments"')
    .edit("self.tracking = outcome.result_of(job)", "self.tracking = outcome.result_of(job)[1]")
)

REPORTED: Final = on_close(SHOP, 'await self.context.ref("sales").ask(Add(1))').after(
    'system.replicate("customer"', 'system.replicate("sales", Wallet, cents=0)'
)
RETIRED: Final = SHOP.after('system.replicate("customer"', 'system.retire("sales")')

SPLITTING: Final = (
    SHOP.edit("class Wallet(", "class Balance(")
    .define(CODE["split"])
    .after('system.replicate("customer"', 'system.replicate("balance", Balance, cents=0)')
)
SPLIT: Final = SPLITTING.edit("MAY_SPLIT = False", "MAY_SPLIT = True")

WITH_TOTAL: Final = SHOP.after("problem: str", "credit: int = 0").edit(
    "self.tracking, self.problem)", "self.tracking, self.problem, self.credit)"
)
REASON: Final = SHOP.edit("    problem: str", "    reason: str")

# ------------------------------------------------------------------------------------------------- the rows

ROWS: Final = {
    "add an attribute": Row(COUNTED),
    "add an attribute to a class with an old `migrate`": Row(
        STRICT.after("self.count = count", "self.sold = 0")
        .after("self.count -= count", "self.sold += count")
        .edit('{"count": stored.get("count", 0)}', "stored"),
        old=STRICT,
    ),
    "add an attribute with a nondeterministic initial value": Row(
        NUMBERED, remedy=(migrating(NUMBERED, "Order", 'stored.setdefault("number", None)'),)
    ),
    "remove an attribute": Row(SHOP, old=COUNTED),
    "rename an attribute": Row(AVAILABLE, remedy=(storing_as(AVAILABLE, "Stock", available="count"),)),
    "replace an attribute with one in another unit": Row(
        SHOP,
        old=EUROS,
        remedy=(method(SHOP, "Wallet", without_imports(CODE["migrate"])),),
        undo=(migrating(EUROS, "Wallet", 'if "cents" in stored: stored["euros"] = stored.pop("cents") / 100'),),
    ),
    "add an attribute after an earlier deploy has removed another": Row(
        NOTED, past=COUNTED, remedy=(migrating(NOTED, "Order", 'stored.pop("pieces", None)'),)
    ),
    "remove `migrate`": Row(
        PAID, old=renaming(PAID, "Order", "credit", "paid"), past=SHOP, remedy=(Migrate("order"), PAID)
    ),
    "change a default or a constructor argument": Row(
        SHOP.edit("count=10", "count=20").edit('self.problem = ""', "self.problem = None")
    ),
    "turn a `dict` or a `Counter` into a `Table`": Row(
        SOLD.edit("Counter()", "Table()").edit("JobHandle] = {}", "JobHandle] = Table()"), old=SOLD
    ),
    "give an attribute any other type": Row(
        MONEY,
        remedy=(converting(MONEY, "Wallet", "cents", "isinstance({}, int)", "Money({})"),),
        undo=(converting(WITH_MONEY, "Wallet", "cents", "isinstance({}, Money)", "{}.cents"),),
    ),
    "change the type or fields of a `Table`'s keys": Row(
        BY_SHOP,
        old=KEYED,
        remedy=(migrating(BY_SHOP, "Customer", NEW_KEYS),),
        undo=(migrating(migrating(KEYED, "Customer", NEW_KEYS), "Key", 'stored.pop("shop", None)'),),
    ),
    "put one mutable object in two attributes": Row(
        attribute(HISTORY, "history", "{}", "self.history = self.jobs")
    ),
    "add a field with a default to a stored dataclass": Row(
        RECEIPT.after("name: str", "cents: int = 0").edit("Receipt(cart.customer", "Receipt(cart.customer, 1"),
        old=RECEIPT,
    ),
    "add a field with a nondeterministic default": Row(
        RECEIPT_WITH_ID,
        old=RECEIPT,
        remedy=(migrating(RECEIPT_WITH_ID, "Receipt", 'stored.setdefault("id", UUID(int=0))'),),
    ),
    "rename a field": Row(
        STREET := SHOP.edit("    card: str\n    address: str", "    card: str\n    street: str")
        .edit('address=""', 'street=""')
        .edit("cart.address", "cart.street"),
        remedy=(storing_as(STREET, "Checkout", street="address"),),
    ),
    "remove a field": Row(
        BLANK := RECEIPT.edit("name: str", "pass").edit("Receipt(cart.customer)", "Receipt()"),
        old=RECEIPT,
        remedy=(migrating(BLANK, "Receipt", 'stored.pop("name", None)'),),
        undo=(migrating(RECEIPT, "Receipt", 'stored.setdefault("name", "")'),),
    ),
    "change the type of a field": Row(
        NAMES,
        old=RECEIPT,
        remedy=(converting(NAMES, "Receipt", "name", "isinstance({}, str)", "[{}]"),),
        undo=(converting(RECEIPT, "Receipt", "name", "isinstance({}, list)", "{}[0]"),),
    ),
    "move a class to another module": Row(SHOP.move("Messages")),
    "rename a class": Row(
        CART := SHOP.edit("Checkout", "Cart").define("Checkout = Cart"),
        remedy=(keeping_name(CART, "Cart", "shop:Checkout"),),
    ),
    "add a member, or change the values": Row(DECLINED, old=ENUM),
    "store a new member": Row(
        HIDING.edit(
            "self.enter(Status.cancelled)",
            "self.enter(Status.declined if isinstance(outcome, Failed) else Status.cancelled)",
        ),
        old=ENUM,
        undo=(HIDING,),
    ),
    "rename a member": Row(
        ENUM.sub(r"\bshipped\b", "sent"),
        old=ENUM,
        remedy=(ENUM.edit("Status.shipped", "Status.sent").after("shipped = auto()", "sent = shipped"),),
    ),
    "add a member to an enum in the keys of a `Table`": Row(
        BY_CHANNEL.after("class Channel(", "    app = auto()"),
        old=BY_CHANNEL,
        remedy=(BY_CHANNEL.after("phone = auto()", "app = auto()"),),
    ),
    "add a message type": Row(
        trying_out(
            message(SHOP, "Address(Request[str])", "ctx.reply(self.cart.address)"),
            'assert await order.ask(Address()) == "Rome"',
        )
    ),
    "add a field with a default to a message": Row(
        trying_out(
            SHOP.after("class Delivered:", '    signature: str = ""').edit(
                "pass  # Ignore duplicate and late messages.", 'ctx.reply(getattr(msg, "signature", None))'
            ),
            'assert await order.ask(Delivered("ann")) == "ann"',
        )
    ),
    "add a field with a default to a reply": Row(WITH_TOTAL),
    "rename a field of a reply": Row(REASON, remedy=(storing_as(REASON, "Summary", reason="problem"),)),
    "set a timer with a new message type": Row(REMINDED, undo=(REMINDING, SHOP)),
    "remove a message type": Row(SHOP, old=REMINDED, remedy=(REMINDING, SHOP)),
    "add a job class": Row(SCREENED, undo=(SCREENING, SHOP), orders_may_wait=True),
    "add a field with a default to a job": Row(
        EXPRESS.edit("self.cart.address)", "self.cart.address, is_express=True)"),
        undo=(EXPRESS, SHOP),
        orders_may_wait=True,
    ),
    "change a job's result type": Row(
        LABELLED,
        remedy=(
            LABELLED.edit("Call[tuple[str, str]]", "Call[str | tuple[str, str]]").edit(
                "outcome.result_of(job)[1]",
                "outcome.result if isinstance(outcome.result, str) else outcome.result[1]",
            ),
        ),
    ),
    "move a job class to another module": Row(SHOP.move("Jobs")),
    "rename a job class": Row(
        PAY := SHOP.edit("Charge", "Pay"), remedy=(keeping_name(PAY, "Pay", "shop:Charge"),)
    ),
    "remove a job class": Row(SHOP, old=SCREENED, remedy=(SCREENING, SHOP)),
    "add an actor class": Row(REPORTED, undo=(RETIRED,)),
    "rename an actor class": Row(SHOP.edit("Wallet", "Account")),
    "remove an actor class": Row(SHOP, old=REPORTED, remedy=(RETIRED,)),
    "split an actor": Row(
        SPLIT.edit("self.is_split = False", "self.is_split = True"),
        remedy=(SPLITTING, SPLIT),
        undo=(SPLITTING,),
    ),
}
