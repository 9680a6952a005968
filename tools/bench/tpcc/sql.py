"""The five transactions in SQL. Writers use READ COMMITTED with row locks, and readers use one snapshot.

Statements are prepared and batched, and the contended warehouse row is locked last.
"""

from collections.abc import Iterable
from decimal import Decimal
from pathlib import Path
from typing import Final

from asyncpg import Connection, NoDataFoundError, Record

from bench.tpcc.model import (
    BAD_CREDIT,
    DISTRICTS,
    CustomerSummary,
    Delivery,
    DistrictSummary,
    Key,
    Line,
    NewOrder,
    OrderData,
    OrderStatus,
    OrderSummary,
    Paid,
    Payment,
    Person,
    Population,
    Receipt,
    Reply,
    State,
    Status,
    StockLevel,
    StockSummary,
    Transaction,
    brand_of,
    remaining_stock,
)

SCHEMA: Final = Path(__file__).with_name("schema.sql").read_text(encoding="utf-8")


class UnknownItemError(Exception):
    """An order names an item that is not in the catalog."""


class SqlDatabase:
    """The workload's `Database` on a PostgreSQL that has `SCHEMA`.

    Args:
        connections: At least one idle connection for each caller.
        use_functions: Whether `NewOrder` and `Payment` call stored functions, which take one round trip.
    """

    def __init__(self, connections: list[Connection], *, use_functions: bool) -> None:
        self._idle = connections
        self._new_order = call_new_order if use_functions else new_order
        self._payment = call_payment if use_functions else payment

    async def load(self, rows: Population) -> None:
        db = self._idle[0]
        for table, records in _tables_of(rows).items():
            await db.copy_records_to_table(table, records=records)
        await db.execute("vacuum analyze")

    async def run(self, transaction: Transaction) -> Reply:
        db = self._idle.pop()
        try:
            match transaction:
                case NewOrder():
                    return await self._new_order(db, transaction)
                case Payment():
                    return await self._payment(db, transaction)
                case OrderStatus():
                    return await order_status(db, transaction)
                case Delivery():
                    return await delivery(db, transaction)
                case StockLevel():
                    return await stock_level(db, transaction)
        except UnknownItemError:
            return None
        finally:
            self._idle.append(db)

    async def read_state(self) -> State:
        db = self._idle[0]
        districts = await db.fetch(
            """select d_id, ytd, next_order,
                array(select o_id from undelivered where d_id = district.d_id order by o_id)
            from district"""
        )
        customers = await db.fetch(
            """with paid as (select d_id, c_id, sum(amount) as total from history group by d_id, c_id)
            select d_id, c_id, balance, ytd, payments, deliveries, data, total
            from customer join paid using (d_id, c_id)"""
        )
        orders = await db.fetch(
            """select d_id, o_id, c_id, carrier, count(*), count(delivered), sum(amount), sum(quantity)
            from orders join line using (d_id, o_id) group by d_id, o_id, c_id, carrier"""
        )
        stock = await db.fetch("select i_id, quantity, ytd, orders from stock")
        return State(
            warehouse_ytd=await db.fetchval("select ytd from warehouse"),
            districts={district: DistrictSummary(*values) for district, *values in districts},
            customers={(district, number): CustomerSummary(*values) for district, number, *values in customers},
            orders={(district, number): OrderSummary(*values) for district, number, *values in orders},
            stock={item: StockSummary(*values) for item, *values in stock},
        )


async def new_order(db: Connection, request: NewOrder) -> Receipt:
    keys = [key for key, _ in request.wanted]
    async with db.transaction():
        last, credit, discount, warehouse_tax = await db.fetchrow(
            "select last, credit, discount, tax from customer, warehouse where d_id = $1 and c_id = $2",
            request.district,
            request.customer,
        )
        found = await db.fetch("select i_id, name, price, data from item where i_id = any($1)", keys)
        number, district_tax = await db.fetchrow(
            """with next as (update district set next_order = next_order + 1 where d_id = $1
                    returning next_order - 1 as o_id, tax),
                placed as (insert into orders select $1, o_id, $2, $3, null from next),
                queued as (insert into undelivered select $1, o_id from next)
            select * from next""",
            request.district,
            request.customer,
            request.at,
        )
        # Stock rows are locked in item order, so that orders cannot deadlock.
        locked = await db.fetch(
            "select i_id, quantity, notes[$2], data from stock where i_id = any($1) order by i_id for update",
            keys,
            request.district,
        )
        items = {row["i_id"]: row for row in found}
        stock = {row["i_id"]: row for row in locked}
        remaining = {row["i_id"]: row["quantity"] for row in locked}

        lines = []
        receipt_lines = []
        subtotal = Decimal()
        for position, (key, quantity) in enumerate(request.wanted, 1):
            if key not in items:
                continue  # clause 2.4.2.3 requires the other lines to be processed before the rollback
            _, name, price, item_data = items[key]
            _, _, note, stock_data = stock[key]
            remaining[key] = remaining_stock(remaining[key], quantity)
            amount = quantity * price
            subtotal += amount
            lines.append((request.district, number, position, key, quantity, amount, note, remaining[key]))
            receipt_lines.append((name, remaining[key], brand_of(item_data, stock_data), amount))
        await db.executemany(
            """with taken as (
                update stock set quantity = $8, ytd = ytd + $5, orders = orders + 1 where i_id = $4)
            insert into line values ($1, $2, $3, $4, $5, $6, $7, null)""",
            lines,
        )
        if len(lines) < len(keys):
            raise UnknownItemError
    total = subtotal * (1 - discount) * (1 + warehouse_tax + district_tax)
    return Receipt(number, last, credit, total, receipt_lines)


async def payment(db: Connection, request: Payment) -> Paid:
    async with db.transaction():
        number = await _find_customer(db, request)
        customer = await db.fetchrow(
            """update customer set balance = balance - $3, ytd = ytd + $3, payments = payments + 1,
                data = case credit when 'BC' then left($4 || data, 500) else data end
            where d_id = $1 and c_id = $2 returning *""",
            request.district,
            number,
            request.amount,
            f"{request.district}-{number} {request.amount} ",
        )
        district_name, district_address = await db.fetchrow(
            "update district set ytd = ytd + $2 where d_id = $1 returning name, address",
            request.district,
            request.amount,
        )
        warehouse_address = await db.fetchval(
            """with site as (update warehouse set ytd = ytd + $4 returning name, address),
                recorded as (insert into history select $1, $2, $3, $4, name || '    ' || $5 from site)
            select address from site""",
            request.district,
            number,
            request.at,
            request.amount,
            district_name,
        )
    return _payment_reply(warehouse_address, district_address, customer)


async def order_status(db: Connection, request: OrderStatus) -> Status:
    async with db.transaction(isolation="repeatable_read", readonly=True):
        customer = await _find_customer(db, request)
        first, last, balance, number, entered, carrier = await db.fetchrow(
            """select first, last, balance, o_id, entered, carrier from customer join orders using (d_id, c_id)
            where d_id = $1 and c_id = $2 order by o_id desc limit 1""",
            request.district,
            customer,
        )
        lines = await db.fetch(
            """select i_id, quantity, amount, note, delivered from line
            where d_id = $1 and o_id = $2 order by number""",
            request.district,
            number,
        )
    order = OrderData(customer, entered, carrier, tuple(Line(*line) for line in lines))
    return Status(first, last, balance, number, order)


async def delivery(db: Connection, request: Delivery) -> list[Key]:
    delivered = []
    async with db.transaction():
        for district in DISTRICTS:
            number = await db.fetchval(
                """with oldest as (delete from undelivered where d_id = $1
                        and o_id = (
                            select o_id from undelivered where d_id = $1 order by o_id limit 1 for update)
                        returning o_id),
                    buyer as (update orders set carrier = $2
                        where d_id = $1 and o_id = (table oldest) returning c_id),
                    lines as (update line set delivered = $3
                        where d_id = $1 and o_id = (table oldest) returning amount)
                update customer
                set balance = balance + (select sum(amount) from lines), deliveries = deliveries + 1
                where d_id = $1 and c_id = (table buyer) returning (table oldest)""",
                district,
                request.carrier,
                request.at,
            )
            if number is not None:
                delivered.append((district, number))
    return delivered


async def stock_level(db: Connection, request: StockLevel) -> int:
    count: int = await db.fetchval(
        """with next as (select next_order from district where d_id = $1)
        select count(*) from stock where quantity < $2 and i_id = any(array(
            select i_id from line where d_id = $1 and o_id >= (table next) - 20 and o_id < (table next)))""",
        request.district,
        request.threshold,
    )
    return count


async def call_new_order(db: Connection, request: NewOrder) -> Receipt:
    items, quantities = zip(*request.wanted, strict=True)
    try:
        number, last, credit, total, lines = await db.fetchrow(
            "select * from new_order($1, $2, $3, $4, $5)",
            request.district,
            request.customer,
            items,
            quantities,
            request.at,
        )
    except NoDataFoundError:
        raise UnknownItemError from None
    return Receipt(number, last, credit, total, [tuple(line) for line in lines])


async def call_payment(db: Connection, request: Payment) -> Paid:
    number = request.customer if isinstance(request.customer, int) else None
    name = request.customer if number is None else None
    row = await db.fetchrow(
        "select * from payment($1, $2, $3, $4, $5)", request.district, number, name, request.amount, request.at
    )
    return _payment_reply(*row)


async def _find_customer(db: Connection, request: Payment | OrderStatus) -> int:
    """Return a customer's number. A last name selects the middle match, ordered by first name."""
    if isinstance(request.customer, int):
        return request.customer
    matches = await db.fetch(
        "select c_id from customer where d_id = $1 and last = $2 order by first",
        request.district,
        request.customer,
    )
    return int(matches[(len(matches) - 1) // 2]["c_id"])


def _payment_reply(warehouse_address: str, district_address: str, customer: Record) -> Paid:
    person = Person(*customer[2:10])  # the columns from `first` to `discount`
    remarks = customer["data"][:200] if person.credit == BAD_CREDIT else ""
    return Paid(warehouse_address, district_address, customer["c_id"], person, customer["balance"], remarks)


def _tables_of(rows: Population) -> dict[str, Iterable[tuple[object, ...]]]:
    """Return the initial records of each table, with their columns in the order of `SCHEMA`."""

    def columns(row: object) -> Iterable[object]:
        return vars(row).values()

    customers = rows.customers.items()
    orders = rows.orders.items()
    return {
        "warehouse": [(*columns(rows.warehouse), len(DISTRICTS) * rows.district_ytd)],
        "district": (
            (key, *columns(site), rows.district_ytd, rows.next_order) for key, site in rows.districts.items()
        ),
        "item": ((key, *columns(item)) for key, item in rows.items.items()),
        "stock": ((key, *columns(stock)) for key, stock in rows.stock.items()),
        "customer": (
            (*key, *columns(row.person), -row.payment.amount, row.payment.amount, 1, 0, row.data)
            for key, row in customers
        ),
        "history": ((*key, *columns(row.payment)) for key, row in customers),
        "orders": ((*key, order.customer, order.entered, order.carrier) for key, order in orders),
        "undelivered": (key for key, order in orders if order.carrier is None),
        "line": (
            (*key, number, *columns(line))
            for key, order in orders
            for number, line in enumerate(order.lines, 1)
        ),
    }
